package protocol

import (
	"errors"
	"fmt"
	"slices"
)

// WitnessStatus is what one monitor knows about the witness. Monitors exchange it for status reporting.
type WitnessStatus struct {
	ReadDone         bool     `json:"read_done,omitzero"`          // a read has finished since startup, successfully or not
	ReadError        string   `json:"read_error,omitempty"`        // why the last read failed
	InSync           []string `json:"in_sync,omitempty"`           // from the last object read or written
	ConformanceError string   `json:"conformance_error,omitempty"` // why the last conformance test did not pass
	Acquired         bool     `json:"acquired,omitzero"`           // the monitor holds the witness
	// LogStale is set if the monitor's log ends before the index in the witness's object, so that it may not write it.
	LogStale bool `json:"log_stale,omitzero"`
	// Unsafe is set if ConformanceError is a proven defect of the store, rather than an inconclusive test.
	Unsafe bool `json:"unsafe,omitzero"`
}

// MaxWitnessFaultLength limits the error texts of a [WitnessStatus], in bytes.
const MaxWitnessFaultLength = 400

// ErrLogBehindWitness indicates that a monitor's log ends before the index in the witness's object.
var ErrLogBehindWitness = errors.New("behind the bucket")

// IsReachable reports whether the last read succeeded.
func (s WitnessStatus) IsReachable() bool { return s.ReadDone && s.ReadError == "" }

// HasBucketError reports whether the last read or the last conformance test failed.
func (s WitnessStatus) HasBucketError() bool { return s.ReadError != "" || s.ConformanceError != "" }

// IsPending reports whether the monitor with the given ID, which reported s, is waiting for its first read or for its
// peer to release the witness.
func (s WitnessStatus) IsPending(id string) bool {
	isHeldByPeer := len(s.InSync) > 0 && !slices.Contains(s.InSync, id)
	return !s.Acquired && (!s.ReadDone || isHeldByPeer)
}

// CheckCanRunWithoutPeer returns an error if the monitor that reported s could not continue without its peer.
func (s WitnessStatus) CheckCanRunWithoutPeer(name, id string) error {
	switch {
	case s.Acquired:
		return nil
	case !s.ReadDone:
		return fmt.Errorf("monitor %s has not read the bucket yet", name)
	case s.ReadError != "":
		return fmt.Errorf("monitor %s cannot reach the bucket (%s)", name, SanitizeLine(s.ReadError, MaxWitnessFaultLength))
	case s.ConformanceError != "":
		return fmt.Errorf("bucket test did not pass on monitor %s (%s)",
			name, SanitizeLine(s.ConformanceError, MaxWitnessFaultLength))
	case !slices.Contains(s.InSync, id):
		return fmt.Errorf("the bucket does not list monitor %s as in sync, so it may be missing changes", name)
	case s.LogStale:
		return fmt.Errorf("the log of monitor %s is %w "+
			"(either a clone of this cluster uses the bucket, or the monitors were restored from a backup: stop any clone, "+
			"then remove the bucket with understudy monitor remove and add it again with understudy monitor add)", name, ErrLogBehindWitness)
	}
	return nil
}
