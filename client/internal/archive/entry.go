package archive

import (
	"regexp"
	"strings"
	"time"
)

// A backup is named backup-TIME-CLUSTER.jsonl.gz, followed by .age if it is encrypted. The milliseconds distinguish runs
// that start in the same second. Plain .jsonl files are listed too.
const (
	namePrefix       = "backup-"
	timeLayout       = "20060102T150405.000Z"
	extension        = ".jsonl"
	compressedSuffix = ".gz"
	encryptedSuffix  = ".age"
	incompleteSuffix = ".incomplete"
)

var namePattern = regexp.MustCompile(
	`^backup-(\d{8}T\d{6}\.\d{3}Z)-([0-9a-f]+)\.jsonl(|\.gz|\.gz\.age)(|\.incomplete|\.\d+\.tmp)$`)

// kind is the state of a file according to its name.
type kind int

const (
	complete   kind = iota
	incomplete      // intact, but with gaps
	temporary       // being written to a directory, or left there by a killed run
	future          // any of these, if it is dated in the future; only [Archive.history] distinguishes them
)

// entry describes a file that [Archive.Save] has named.
type entry struct {
	name    string
	cluster string
	time    time.Time
	kind    kind
	size    int64
	suffix  string // what follows .jsonl in the name of a complete backup
	// keys is the number of keys in each map, once the backup is verified. It excludes keys with a lease or a deadline,
	// because locks and sessions are transient.
	keys map[string]int
}

// isEncrypted reports what the name claims. Reading the file enforces it.
func (e entry) isEncrypted() bool { return strings.HasSuffix(e.suffix, encryptedSuffix) }

// maxClockSkew is how far apart two correct clocks may be. S3 rejects requests beyond the same limit.
const maxClockSkew = 15 * time.Minute

func (e entry) isFuture(now time.Time) bool { return e.time.Sub(now) > maxClockSkew }

// formatName returns the name of a plain backup.
func formatName(cluster string, t time.Time) string {
	return namePrefix + t.UTC().Format(timeLayout) + "-" + cluster + extension
}

// parseName returns the entry for a name, and reports whether [Archive.Save] could have chosen it.
func parseName(name string) (entry, bool) {
	match := namePattern.FindStringSubmatch(name)
	if match == nil {
		return entry{}, false
	}

	t, err := time.Parse(timeLayout, match[1])
	e := entry{name: name, cluster: match[2], time: t, suffix: match[3]}
	switch match[4] {
	case "":
		e.kind = complete
	case incompleteSuffix:
		e.kind = incomplete
	default:
		e.kind = temporary
	}
	return e, err == nil
}

// splitEncrypted separates the encrypted entries from the others, and preserves their order.
func splitEncrypted(entries []entry) (encrypted, plain []entry) {
	for _, e := range entries {
		if e.isEncrypted() {
			encrypted = append(encrypted, e)
		} else {
			plain = append(plain, e)
		}
	}
	return encrypted, plain
}
