package operations

import (
	"bytes"
	"context"
	"iter"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

func TestClusterRestore_CanBeRetriedAfterReplacingKeys(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc, all := c.Clients.Backup(), backup.Target{Replace: true}
		c.Admin.CreateMap("orders")
		bc.Do("orders", kv.Op{Kind: kv.OpPut, Key: "k", Value: "saved"})
		file, _ := bc.MustSave("")
		c.Admin.DeleteMap("orders")
		bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "k", Value: "former"})
		killed := bc.Cluster
		killed.Request = func(ctx context.Context, method, path string, message, response any) error {
			if method == http.MethodPut {
				return errKilled
			}
			return bc.Request(ctx, method, path, message, response)
		}
		_, err := killed.Restore(t.Context(), bytes.NewReader(file), all)
		require.ErrorContains(t, err, "To finish the restore, rerun the command")
		bc.MustRestore(file, all)
		require.Equal(t, "saved", c.Clients.Read("orders", "k"))
		require.Equal(t, "former", c.Clients.Read("default-old-1", "k"))
		requireRejected(bc, file, all, "the cluster is not empty")
	})
}

// hookedService calls before prior to each write.
type hookedService struct {
	kv.Service
	before func()
}

func (s hookedService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	s.before()
	return s.Service.Txn(ctx, t)
}

// A second restore runs between each pair of steps of the first.
func TestRestore_ConcurrentRestoresLoseNoKeys(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		set := func(value string) []byte {
			bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "k", Value: value})
			file, _ := bc.MustSave("default")
			return file
		}
		files := map[string][]byte{"first": set("first"), "second": set("second")}
		for steps, remaining := 1, 0; remaining <= 0; steps++ {
			set("former")
			want, got := []string{"former"}, []string{}
			restore := func(target backup.Cluster, name string) {
				if _, err := target.Restore(t.Context(), bytes.NewReader(files[name]), framework.ReplaceDefault); err == nil {
					want = append(want, name)
				}
			}
			before := func() {
				remaining--
				if remaining == 0 {
					restore(bc.Cluster, "second")
				}
			}
			first := bc.Cluster
			first.Primary = func(id protocol.MapID) (kv.Service, func()) {
				s, end := bc.Primary(id)
				return hookedService{s, before}, end
			}
			first.Request = func(ctx context.Context, method, path string, message, response any) error {
				before()
				return bc.Request(ctx, method, path, message, response)
			}
			remaining = steps
			restore(first, "first")
			for name, m := range c.AllMaps() {
				require.False(t, m.Hidden)
				got = append(got, c.Clients.Read(name, "k"))
				if name != "default" {
					c.Admin.DeleteMap(name)
				}
			}
			require.Subset(t, got, want, "at step %d", steps)
		}
	})
}

// The watched key exists in neither state, so only the swap can terminate the watch. The lease and the deadline
// would expire during the test.
func TestRestore_InvalidatesWatchesAndLeases(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "k", Value: "saved"})
		bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "session", Value: "saved"})
		file, _ := bc.MustSave("")
		bc.Do("default", kv.Op{Kind: kv.OpGrant, Lease: 7, TTL: 5 * time.Second})
		bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "k", Lease: 7})
		bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "session", TTL: 5 * time.Second})
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		next, stop := iter.Pull2(bc.Lib.Watch(ctx, "absent"))
		defer stop()
		first, err, _ := next()
		require.NoError(t, err)

		ended := make(chan error, 1)
		go func() {
			for _, err := range bc.Lib.Watch(ctx, "absent", understudy.Since(first.Revision)) {
				ended <- err
			}
		}()
		time.Sleep(time.Second)
		bc.MustRestore(file, framework.ReplaceDefault)
		require.Equal(t, problem.Compacted, problem.CodeOf(<-ended))

		second, err, _ := next()
		require.NoError(t, err)
		require.True(t, second.Reset, "a watch that began with a snapshot continues with another")
		require.Greater(t, second.Revision, first.Revision)

		time.Sleep(10 * time.Second)
		require.Equal(t, "saved", c.Clients.Read("default", "k"))
		require.Equal(t, "saved", c.Clients.Read("default", "session"))
	})
}
