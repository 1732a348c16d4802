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

	"understudy.example/client/internal/safepath"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/textfile"
	"understudy.example/pkg/transport/wire"
)

const (
	// witnessName is the member name under which join adds the witness.
	witnessName = "vote"
	// maxBucketKeyBytes is the maximum size of an access key file, in bytes. The key must fit in a token.
	maxBucketKeyBytes = 8 << 10
	// monitorBinary is the name of the installed monitor binary, the only one that can sign object store requests.
	monitorBinary = "understudy-monitor"
)

// Bucket describes the bucket that acts as the witness for two monitors. It is zero if the cluster has no witness.
type Bucket struct {
	URL string `json:"url"`
	Key string `json:"key"` // contents of the access key file
}

// check validates the URL and access key. keyName identifies the key's source in errors, which never include the key
// itself.
func (b Bucket) check(keyName string) error {
	if err := checkBucketURL(b.URL); err != nil {
		return err
	}
	isInvalid := func(r rune) bool { return r < '!' || r > '~' }
	words := strings.Fields(b.Key)
	if len(b.Key) > maxBucketKeyBytes || len(words) < 2 || len(words) > 4 ||
		strings.ContainsFunc(strings.Join(words, ""), isInvalid) {
		return fmt.Errorf("%s must contain the access key ID, the secret, and optionally a region and a session token, "+
			"one per line, in at most %d bytes of ASCII", keyName, maxBucketKeyBytes)
	}
	return nil
}

// checkBucketURL rejects a URL that a monitor in an encrypted cluster would not accept.
func checkBucketURL(url string) error {
	if err := wire.CheckBucketURL(url); err != nil {
		return errors.New(err.Error()) // Strip the problem code, which would change the exit code.
	}
	if !strings.HasPrefix(url, "https:") {
		return errors.New("the bucket URL must use https: over http, an attacker could forge the bucket's responses")
	}
	return nil
}

// readBucket returns the bucket specified by --bucket and --bucket-key-file. The file may be a pipe.
func readBucket(o Options) (Bucket, error) {
	f, err := safepath.Open(o.BucketKeyFile)
	if err != nil {
		return Bucket{}, fmt.Errorf("read --bucket-key-file: %w", err)
	}
	defer f.Close()
	key, err := io.ReadAll(io.LimitReader(f, maxBucketKeyBytes+1))
	if err == nil && len(key) <= maxBucketKeyBytes {
		key, err = textfile.Decode(key)
	}
	if err != nil {
		return Bucket{}, fmt.Errorf("read --bucket-key-file: %w", err)
	}
	b := Bucket{URL: o.BucketURL, Key: string(key)}
	return b, b.check(o.BucketKeyFile)
}

// currentBucket returns the machine's bucket, unless status shows that the cluster no longer uses it. Until the second
// machine joins, the bucket is recorded only in this machine's files.
func (s state) currentBucket(status wire.Cluster) Bucket {
	witness, hasWitness := status.Witness()
	monitors := monitorAddresses(status)
	hasOtherMonitors := status.Leader != "" && (len(monitors) > 2 || !slices.Contains(monitors, s.monitor.address()))
	b := Bucket{URL: cmp.Or(witness.Address, s.bucket.URL), Key: s.bucket.Key}
	if b.URL == "" || b.Key == "" || (hasOtherMonitors && !hasWitness) {
		return Bucket{}
	}
	return b
}

// probeBucket runs the monitor binary to probe the object store from this machine. It passes the access key through a
// temporary file in /run, because command lines are visible to all users.
func (s *session) probeBucket(ctx context.Context, b Bucket) error {
	file := s.changes.Path(probeKeyFile)
	defer os.Remove(file)
	if err := os.WriteFile(file, []byte(b.Key), 0o600); err != nil {
		return err
	}
	output, err := s.machine.Run(ctx, monitorBinary, "-test-bucket", b.URL, "-bucket-key-file", file)
	switch {
	case err == nil:
		s.Printf("the bucket passed the test from this machine: %s", b.URL)
		return nil
	case ctx.Err() != nil || output == "":
		return fmt.Errorf("test the bucket: %w", cmp.Or(ctx.Err(), err))
	}
	return host.Reject("%s", strings.ReplaceAll(strings.TrimPrefix(output, monitorBinary+": "), file, "the key file"))
}

// installBucket writes the bucket's access key and URL, and adds the key file to the monitor's current settings. It
// reports whether the monitor must be restarted. Replacing the key in an existing file requires no restart, because the
// monitor rereads the file for each request and its owner is preserved. For a new file, the unit changes the owner to
// the monitor's user.
func (c *changes) installBucket(st state, current settings, b Bucket) (updated settings, restart bool, err error) {
	file := cmp.Or(current.get(keyBucketKeyFile), defaultBucketKeyFile)
	if st.bucket.Key != b.Key {
		if err := c.WriteFile(file, b.Key, 0o600); err != nil {
			return current, false, err
		}
		fmt.Fprintf(c.Out, "wrote the bucket's access key to %s\n", file)
	}
	// The operator may have created the key at this path, with an editor's default mode.
	if st.bucket.Key == "" && file == defaultBucketKeyFile {
		if err := os.Chmod(c.Path(file), 0o600); err != nil {
			return current, false, err
		}
	}
	if st.bucket.URL != b.URL {
		if err := c.WriteFile(bucketURLFile, b.URL+"\n", 0o640); err != nil {
			return current, false, err
		}
	}
	keySetting := setting{keyBucketKeyFile, file}
	_, err = c.set(current, keySetting)
	return current.with(keySetting), st.bucket.Key == "", err
}
