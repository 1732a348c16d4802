package server

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"

	"understudy.example/monitor/internal/consensus"
	"understudy.example/pkg/transport/wire"
)

// validateBucketTest validates the options used by --test-bucket.
func (o Options) validateBucketTest() error {
	switch err := wire.CheckBucketURL(o.Bucket.TestURL); {
	case err != nil:
		return err
	case !strings.HasPrefix(o.Bucket.TestURL, "https:") && !o.Encryption.Insecure:
		return errors.New("bucket URL must use https unless --insecure is set")
	case o.Bucket.KeyFile == "":
		return errors.New("--test-bucket requires an access key: add --bucket-key-file")
	}
	return nil
}

// testBucket runs the object store conformance test that a monitor would run. The test object has a random name, so it
// is safe to use a bucket that serves a live cluster.
func testBucket(ctx context.Context, o Options) error {
	client := o.newBucketClient(o.Network.Dial)
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, consensus.BucketTestTimeout)
	defer cancel()
	switch flaw, err := client.Test(ctx, strings.TrimSuffix(o.Bucket.TestURL, "/")+"/test-"+rand.Text()); {
	case err != nil:
		return fmt.Errorf("cannot use bucket: %w", err)
	case flaw != "":
		return fmt.Errorf("bucket test failed: %s", flaw)
	}
	o.Log.Info().Msg("bucket test passed")
	return nil
}
