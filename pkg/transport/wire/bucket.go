package wire

import (
	"net/url"
	"regexp"
	"slices"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// PathTestBucket is where the leader posts a [BucketTest] to the other monitor before adding a witness bucket.
const PathTestBucket = "/internal/monitor/test-bucket"

// BucketTest asks a monitor to test an object store with its own access key. The response is the same message, or an
// error.
type BucketTest struct {
	V   int    `json:"v"`
	URL string `json:"url"`
}

// IsWitnessAddress reports whether a monitor address is intended as a bucket URL.
func IsWitnessAddress(address string) bool { return strings.Contains(address, "://") }

// bucketURL matches URLs that need no escaping in a request signature, in --peers or in a configuration file.
var bucketURL = regexp.MustCompile(`^https?://[\w.:\[\]-]+(/[\w-][\w.-]*)+/?$`)

// CheckBucketURL validates a bucket URL, which must have the form https://HOST/BUCKET/PREFIX and be at most
// [protocol.MaxAddress] bytes long. The monitor decides whether plain http is allowed.
func CheckBucketURL(address string) error {
	if strings.ContainsAny(address, "@?") { // Do not quote the URL, which may contain an access key.
		return problem.Errorf(problem.BadRequest,
			"bucket URL must not contain @ or ?: use https://HOST/BUCKET/PREFIX, and put the access key in a file")
	}
	if u, err := url.Parse(address); err != nil || u.Hostname() == "" || !bucketURL.MatchString(address) {
		return problem.Errorf(problem.BadRequest,
			"%.300q is not a valid bucket URL: use https://HOST/BUCKET/PREFIX, with letters, digits, '.', '_' and '-'", address)
	}
	if len(address) > protocol.MaxAddress {
		return problem.Errorf(problem.BadRequest,
			"bucket URL too long: %d bytes, limit %d", len(address), protocol.MaxAddress)
	}
	return nil
}

// IsWitness reports whether the voter is a witness bucket rather than a process.
func (m MonitorStatus) IsWitness() bool { return IsWitnessAddress(m.Address) }

// MonitorProcesses returns the monitors, excluding the witness.
func (c Cluster) MonitorProcesses() []MonitorStatus {
	return slices.DeleteFunc(slices.Clone(c.Monitors), MonitorStatus.IsWitness)
}

// Witness returns the witness bucket's entry in Monitors, and reports whether there is one.
func (c Cluster) Witness() (MonitorStatus, bool) {
	if i := slices.IndexFunc(c.Monitors, MonitorStatus.IsWitness); i >= 0 {
		return c.Monitors[i], true
	}
	return MonitorStatus{}, false
}
