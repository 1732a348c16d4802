package server

import (
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/memnet"
)

func TestRun_TestsBucketAndExits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, store := memnet.New(1), fakebucket.New()
		defer time.Sleep(time.Second) // net/http lingers after a request whose body was truncated
		defer network.Close()
		defer store.Close()
		ln, err := network.Host("store").Listen(t.Context(), "store:80")
		require.NoError(t, err)
		go func() { _ = http.Serve(ln, store) }()

		o := DefaultOptions()
		o.Network.Dial, o.Bucket.TestURL = network.Host("m1").Dial, "store/votes"
		require.ErrorContains(t, o.Validate(), "is not a valid bucket URL")
		o.Bucket.TestURL = "http://store/votes/"
		require.ErrorContains(t, o.Validate(), "unless --insecure is set")
		o.Encryption.Insecure = true
		require.ErrorContains(t, o.Validate(), "add --bucket-key-file")
		o.Bucket.KeyFile = filepath.Join(t.TempDir(), "key")
		require.ErrorContains(t, Run(t.Context(), o), "read key file")

		require.NoError(t, os.WriteFile(o.Bucket.KeyFile, []byte(fakebucket.Key), 0o600))
		require.NoError(t, Run(t.Context(), o))
		store.SetFaults(fakebucket.Faults{IgnoreConditions: true})
		require.ErrorContains(t, Run(t.Context(), o), "bucket test failed: the store ignores If-Match")
		require.Empty(t, store.Objects())
		store.SetFaults(fakebucket.Faults{Unavailable: true})
		require.EqualError(t, Run(t.Context(), o), "cannot use bucket: request to store timed out")
	})
}

func TestRun_RejectsInvalidKeyFile(t *testing.T) {
	o := DefaultOptions()
	o.Data, o.Bucket.KeyFile = filepath.Join(t.TempDir(), "data"), t.TempDir()
	require.ErrorContains(t, Run(t.Context(), o), "--bucket-key-file: key file")
	require.NoDirExists(t, o.Data)
}
