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

// validateBucketTest checks the options that --test-bucket uses.
func (o Options) validateBucketTest() error {
	switch err := wire.CheckBucketURL(o.Bucket.TestURL); {
	case err != nil:
		return err
	case !strings.HasPrefix(o.Bucket.TestURL, "https:") && !o.Encryption.Insecure:
		return errors.New("the URL of the bucket must begin with https, unless you add --insecure")
	case o.Bucket.KeyFile == "":
		return errors.New("--test-bucket needs the key of the bucket: add --bucket-key-file")
	}
	return nil
}

// testBucket tests a store as a monitor does. Its object has a random name, so it may run beside any cluster.
func testBucket(ctx context.Context, o Options) error {
	client := o.newBucketClient(o.Network.Dial)
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, consensus.BucketTestTimeout)
	defer cancel()
	switch flaw, err := client.Test(ctx, strings.TrimSuffix(o.Bucket.TestURL, "/")+"/test-"+rand.Text()); {
	case err != nil:
		return fmt.Errorf("the bucket cannot be used: %w", err)
	case flaw != "":
		return fmt.Errorf("the bucket has failed the test: %s", flaw)
	}
	o.Log.Info().Msg("the bucket has passed the test")
	return nil
}
