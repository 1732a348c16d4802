package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"understudy.example/pkg/transport/wire"
)

const (
	// bucketName is the name under which join adds the bucket to the monitors.
	bucketName = "vote"
	// maxBucketKey bounds a key file, in bytes. The token must have room for it.
	maxBucketKey = 8 << 10
	// monitorProgram is the installed name of the monitor. Only it can sign requests to a store.
	monitorProgram = "understudy-monitor"
)

// Bucket is the bucket that has the third vote beside two monitors. It is zero for a cluster without one.
type Bucket struct {
	URL string `json:"url"`
	Key string `json:"key"` // the content of the key file
}

// check refuses a bucket that no monitor can use. keyName says where the key is from. No error shows the key.
func (b Bucket) check(keyName string) error {
	if err := checkBucketURL(b.URL); err != nil {
		return err
	}
	isOdd := func(r rune) bool { return r < '!' || r > '~' }
	words := strings.Fields(b.Key)
	if len(b.Key) > maxBucketKey || len(words) < 2 || len(words) > 4 || strings.ContainsFunc(strings.Join(words, ""), isOdd) {
		return fmt.Errorf("%s must contain the access key ID, the secret, and optionally a region and a session token, "+
			"one per line, in at most %d bytes of ASCII", keyName, maxBucketKey)
	}
	return nil
}

// checkBucketURL refuses a URL that a monitor with a secret does not accept.
func checkBucketURL(url string) error {
	if err := wire.CheckBucketURL(url); err != nil {
		return errors.New(err.Error()) // The code of a monitor's refusal would change the exit code.
	}
	if !strings.HasPrefix(url, "https:") {
		return errors.New("the bucket URL must use https: over http, an attacker could forge the witness's vote")
	}
	return nil
}

// readBucket returns the bucket of --bucket and --bucket-key-file. The file may be a pipe.
func readBucket(o Options) (Bucket, error) {
	f, err := os.Open(o.BucketKeyFile)
	if err != nil {
		return Bucket{}, fmt.Errorf("read --bucket-key-file: %w", err)
	}
	defer f.Close()
	key, err := io.ReadAll(io.LimitReader(f, maxBucketKey+1))
	if err != nil {
		return Bucket{}, fmt.Errorf("read --bucket-key-file: %w", err)
	}
	b := Bucket{URL: o.BucketURL, Key: string(key)}
	return b, b.check(o.BucketKeyFile)
}

// currentBucket returns the machine's bucket, unless a status shows that the cluster has given it up. Until the second
// machine has joined, only the machine's files know the bucket.
func (s state) currentBucket(status wire.Cluster) Bucket {
	row, votes := status.Bucket()
	monitors := monitorsOf(status)
	hasOthers := status.Leader != "" && (len(monitors) > 2 || !slices.Contains(monitors, s.monitor.address()))
	b := Bucket{URL: cmp.Or(row.Address, s.bucket.URL), Key: s.bucket.Key}
	if b.URL == "" || b.Key == "" || (hasOthers && !votes) {
		return Bucket{}
	}
	return b
}

// testBucket has the monitor's program test the store from this machine. The key is in a file of /run meanwhile,
// because all users can read a command line.
func (s *session) testBucket(ctx context.Context, b Bucket) error {
	file := s.changes.path(testedKeyFile)
	defer os.Remove(file)
	if err := os.WriteFile(file, []byte(b.Key), 0o600); err != nil {
		return err
	}
	printed, err := s.machine.Run(ctx, monitorProgram, "-test-bucket", b.URL, "-bucket-key-file", file)
	switch {
	case err == nil:
		s.printf("the bucket passed the test from this machine: %s", b.URL)
		return nil
	case ctx.Err() != nil || printed == "":
		return fmt.Errorf("test the bucket: %w", cmp.Or(ctx.Err(), err))
	}
	return reject("%s", strings.ReplaceAll(strings.TrimPrefix(printed, monitorProgram+": "), file, "the key file"))
}

// installBucket writes the bucket's key and URL, and names the key in the monitor's settings present. It reports
// whether the monitor must restart. Another key in an existing file needs no restart: the monitor reads it for each
// request, and the file keeps its owner. The unit gives a new file to the monitor's user.
func (c *changes) installBucket(st state, current settings, b Bucket) (after settings, restart bool, err error) {
	file := cmp.Or(current.get(keyBucketKeyFile), defaultBucketKeyFile)
	if st.bucket.Key != b.Key {
		if err := c.writeFile(file, b.Key, 0o600); err != nil {
			return current, false, err
		}
		fmt.Fprintf(c.out, "wrote the bucket's access key to %s\n", file)
	}
	// The operator may have put the key in this very place, with the mode that an editor gives.
	if st.bucket.Key == "" && file == defaultBucketKeyFile {
		if err := os.Chmod(c.path(file), 0o600); err != nil {
			return current, false, err
		}
	}
	if st.bucket.URL != b.URL {
		if err := c.writeFile(bucketURLFile, b.URL+"\n", 0o640); err != nil {
			return current, false, err
		}
	}
	named := setting{keyBucketKeyFile, file}
	_, err = c.set(current, named)
	return current.with(named), st.bucket.Key == "", err
}
