package cluster

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"time"

	"understudy.example/pkg/testkit/fakebucket"
)

// WitnessName is the voter name of the witness created by [Options.Bucket].
const WitnessName = "vote"

// bucket is the in-memory object store behind [Options.Bucket]. It is empty after a restart in the same directory, so
// the monitors recreate their object once they have contacted each other. A nil *bucket means that there is no witness.
type bucket struct {
	address string // host:port
	store   *fakebucket.Store
	server  *http.Server
	wg      sync.WaitGroup
}

// startBucket starts the object store on the port following the nodes' ports. It returns nil unless [Options.Bucket] is
// set.
func startBucket(ctx context.Context, opts Options) (*bucket, error) {
	if !opts.Bucket {
		return nil, nil
	}
	port := 0
	if opts.Port != 0 {
		port = opts.Port + opts.Nodes + 1
	}
	ln, err := listen(ctx, loopback(port))
	if err != nil {
		return nil, err
	}
	b := &bucket{address: ln.Addr().String(), store: fakebucket.New()}
	b.server = &http.Server{Handler: b.store, ReadTimeout: requestTimeout, IdleTimeout: time.Minute}
	b.wg.Go(func() { _ = b.server.Serve(ln) }) // failures show up in the monitors' status
	return b, nil
}

// close stops the object store. It is idempotent.
func (b *bucket) close() {
	if b == nil {
		return
	}
	_ = b.server.Close()
	b.store.Close()
	b.wg.Wait()
}

func (b *bucket) url() string {
	if b == nil {
		return ""
	}
	return "http://" + b.address + "/" + fakebucket.Bucket
}

// BucketURL returns the bucket's URL, or "" unless [Options.Bucket] is set.
func (c *Cluster) BucketURL() string { return c.opts.bucketURL }

// BucketObjects returns the contents of all objects in the bucket, keyed by path. It requires [Options.Bucket].
func (c *Cluster) BucketObjects() map[string][]byte { return c.bucket.store.Objects() }

func (o *Options) bucketKeyFile() string { return filepath.Join(o.Dir, "bucket-key") }

// bucketURLFile returns the file storing the bucket URL with which the monitors in Dir created their registry.
func (o *Options) bucketURLFile() string { return filepath.Join(o.Dir, "bucket-url") }

// checkStoredBucket rejects a directory that was initialized with a different bucket configuration. The voter set is
// stored in the monitors' Raft logs and -peers does not change it, so the cluster would never become ready.
func (o *Options) checkStoredBucket() error {
	if o.Dir == "" {
		return nil
	}
	stored, err := os.ReadFile(o.bucketURLFile())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("read cluster directory: %w", err)
	}
	_, err = os.Stat(filepath.Join(o.Dir, monitorName(0)))
	switch isNew := err != nil && len(stored) == 0; {
	case isNew || string(stored) == o.bucketURL:
		return nil
	case len(stored) == 0:
		return fmt.Errorf("the cluster in %s has no bucket: omit -bucket, or use another -dir", o.Dir)
	case o.bucketURL == "":
		return fmt.Errorf("the cluster in %s has a bucket: add -bucket, or use another -dir", o.Dir)
	}
	return fmt.Errorf("the cluster in %s has its bucket at %s: use the original -port, or another -dir", o.Dir, stored)
}

// writeBucketFiles writes the bucket's URL and access key to Dir, if there is a bucket.
func (o *Options) writeBucketFiles() error {
	if o.bucketURL == "" {
		return nil
	}
	for file, text := range map[string]string{o.bucketURLFile(): o.bucketURL, o.bucketKeyFile(): fakebucket.Key} {
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			return fmt.Errorf("prepare the bucket: %w", err)
		}
	}
	return nil
}
