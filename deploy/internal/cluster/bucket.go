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

// BucketName is the name under which the bucket of [Options.Bucket] votes.
const BucketName = "vote"

// bucket is the store of [Options.Bucket]. Its objects are in memory only. So a second start in the same directory
// finds none, and the monitors write theirs again once they have met. A nil bucket stands for none.
type bucket struct {
	address string // host:port
	store   *fakebucket.Store
	server  *http.Server
	serving sync.WaitGroup
}

// startBucket starts the store on the port after those of the nodes. It returns nil without [Options.Bucket].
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
	b.serving.Go(func() { _ = b.server.Serve(ln) }) // The status of the monitors shows if it fails.
	return b, nil
}

// close stops the store. It may be called more than once.
func (b *bucket) close() {
	if b == nil {
		return
	}
	_ = b.server.Close()
	b.store.Close()
	b.serving.Wait()
}

func (b *bucket) url() string {
	if b == nil {
		return ""
	}
	return "http://" + b.address + "/" + fakebucket.Bucket
}

// BucketURL returns the URL of the bucket, or "" without [Options.Bucket].
func (c *Cluster) BucketURL() string { return c.opts.bucketURL }

// BucketObjects returns the content of all objects in the bucket, by path. It needs [Options.Bucket].
func (c *Cluster) BucketObjects() map[string][]byte { return c.bucket.store.Objects() }

func (o *Options) bucketKeyFile() string { return filepath.Join(o.Dir, "bucket-key") }

// bucketURLFile has the URL of the bucket with which the monitors in Dir have created their registry.
func (o *Options) bucketURLFile() string { return filepath.Join(o.Dir, "bucket-url") }

// checkKeptBucket refuses a directory whose cluster differs in its bucket. The voters are in the monitors' logs, and
// -peers does not change them. So the cluster would never become ready.
func (o *Options) checkKeptBucket() error {
	if o.Dir == "" {
		return nil
	}
	kept, err := os.ReadFile(o.bucketURLFile())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("read the cluster's directory: %w", err)
	}
	_, err = os.Stat(filepath.Join(o.Dir, monitorName(0)))
	switch isNew := err != nil && len(kept) == 0; {
	case isNew || string(kept) == o.bucketURL:
		return nil
	case len(kept) == 0:
		return fmt.Errorf("the cluster in %s has no bucket: leave out -bucket, or use another -dir", o.Dir)
	case o.bucketURL == "":
		return fmt.Errorf("the cluster in %s has a bucket: add -bucket, or use another -dir", o.Dir)
	}
	return fmt.Errorf("the cluster in %s has its bucket at %s: use the -port of its first start, or another -dir", o.Dir, kept)
}

// writeBucketFiles writes the URL of the bucket and its key into Dir, if there is a bucket.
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
