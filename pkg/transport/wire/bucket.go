package wire

import (
	"net/url"
	"regexp"
	"slices"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// PathTestBucket is where the leader posts a [BucketTest] to the other monitor, before it adds a bucket.
const PathTestBucket = "/internal/monitor/test-bucket"

// BucketTest asks a monitor to test a store with its own key. The answer is the same message, or an error.
type BucketTest struct {
	V   int    `json:"v"`
	URL string `json:"url"`
}

// IsBucket reports whether the address of a monitor is meant as the URL of a bucket.
func IsBucket(address string) bool { return strings.Contains(address, "://") }

// bucketURL matches URLs that need no escapes: not in a signature, nor in --peers, nor in a file of settings.
var bucketURL = regexp.MustCompile(`^https?://[\w.:\[\]-]+(/[\w-][\w.-]*)+/?$`)

// CheckBucketURL refuses a URL that no bucket can have. A right one has the form https://HOST/BUCKET/PREFIX, and at
// most [protocol.MaxAddress] bytes. Whether http is allowed is left to the monitor.
func CheckBucketURL(address string) error {
	if strings.ContainsAny(address, "@?") { // The error must not quote a URL that may have a key in it.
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

// IsBucket reports whether the voter is a bucket, for which no process runs.
func (m MonitorStatus) IsBucket() bool { return IsBucket(m.Address) }

// MonitorProcesses returns the monitors without the bucket.
func (c Cluster) MonitorProcesses() []MonitorStatus {
	return slices.DeleteFunc(slices.Clone(c.Monitors), MonitorStatus.IsBucket)
}

// Bucket returns the bucket among the monitors, and reports whether there is one.
func (c Cluster) Bucket() (MonitorStatus, bool) {
	if i := slices.IndexFunc(c.Monitors, MonitorStatus.IsBucket); i >= 0 {
		return c.Monitors[i], true
	}
	return MonitorStatus{}, false
}
