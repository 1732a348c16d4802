package protocol

import (
	"errors"

	"understudy.example/pkg/problem"
)

// ReasonCode identifies a kind of [Reason]. Code branches on it, never on the text.
type ReasonCode string

// Reason codes.
const (
	ReasonNodeDown          ReasonCode = "node_down"
	ReasonNodeFaulty        ReasonCode = "node_faulty"  // running, but its disk, journal or network is not healthy
	ReasonDataMissing       ReasonCode = "data_missing" // running with an empty data directory
	ReasonStaleDirectory    ReasonCode = "stale_directory"
	ReasonAddressChanged    ReasonCode = "address_changed"
	ReasonPriorityZero      ReasonCode = "priority_zero"
	ReasonNoStandby         ReasonCode = "no_standby"
	ReasonComparisonPending ReasonCode = "comparison_pending"
	ReasonMachineCritical   ReasonCode = "machine_critical" // failover covers the primary's process, but not its machine
	ReasonPaused            ReasonCode = "paused"
	ReasonPinned            ReasonCode = "pinned"
	ReasonNoLeader          ReasonCode = "no_leader"
	ReasonStaleRegistry     ReasonCode = "stale_registry"
	ReasonWrongCluster      ReasonCode = "wrong_cluster"
	ReasonNameInUse         ReasonCode = "name_in_use"
	ReasonClone             ReasonCode = "clone"
	ReasonOther             ReasonCode = "other" // Summary is the text of an ordinary error
)

// Reason explains why a primary change is blocked or a node is rejected. The zero value means that it is not. The texts
// are sentences without a final period.
type Reason struct {
	Code     ReasonCode `json:"code"`
	Summary  string     `json:"summary"`
	NextStep string     `json:"next_step,omitempty"` // never loses data
	// UnsafeStep is advice that can lose data. Only "failover --dry-run" and "join" display it, because people follow a
	// status line or an alert without reading the guide.
	UnsafeStep string `json:"unsafe_step,omitempty"`
}

// ReasonOf returns the [Reason] in err's chain, or else one with [ReasonOther]. It returns zero if err is nil.
func ReasonOf(err error) Reason {
	if reason, ok := errors.AsType[Reason](err); ok || err == nil {
		return reason
	}
	return Reason{Code: ReasonOther, Summary: err.Error()}
}

// Error returns the summary and the next step. It omits UnsafeStep.
func (r Reason) Error() string {
	if r.NextStep == "" {
		return r.Summary
	}
	return r.Summary + ". " + r.NextStep
}

// WithUnsafeStep returns the text of Error, followed by UnsafeStep.
func (r Reason) WithUnsafeStep() string {
	if r.UnsafeStep == "" {
		return r.Error()
	}
	return r.Error() + ". " + r.UnsafeStep
}

// Reject returns an error that wraps r, and that other processes receive as a [problem.Error] with the given code.
func (r Reason) Reject(code problem.Code) error { return rejectionError{r, code} }

type rejectionError struct {
	Reason
	code problem.Code
}

func (e rejectionError) Unwrap() []error {
	return []error{e.Reason, &problem.Error{Code: e.code, Detail: e.Error()}}
}

// DataMissingReason returns the reason for a node that runs without the data directory that is registered for it.
func DataMissingReason(node string) Reason {
	return Reason{
		Code:       ReasonDataMissing,
		Summary:    node + " is running with an empty data directory",
		NextStep:   "Mount the data disk of " + node + ", and restart it",
		UnsafeStep: "Only if that disk is permanently lost, follow /usr/share/understudy/docs/disaster-recovery.md",
	}
}
