package operations

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// restoreSlack is how much later than its original deadline a restored key may expire, due to delays and rounding.
const restoreSlack = 100 * time.Millisecond

func putWithTTL(key string, ttl time.Duration) kv.Op {
	return kv.Op{Kind: kv.OpPut, Key: key, Value: "saved", TTL: ttl}
}

// putExpiring writes a key with a TTL, and returns the earliest time at which it may expire.
func putExpiring(b *framework.BackupClient, name, key string, ttl time.Duration) time.Time {
	earliest := time.Now().Add(ttl)
	b.Do(name, putWithTTL(key, ttl))
	return earliest
}

// requireExpiresAt waits until just before earliest, when the key must exist, and then until it must be gone.
func requireExpiresAt(b *framework.BackupClient, name, key string, earliest time.Time, slack time.Duration) {
	b.C.T.Helper()
	time.Sleep(time.Until(earliest) - 10*time.Millisecond)
	require.Contains(b.C.T, b.State(name), key, "expired early")

	time.Sleep(time.Until(earliest) + slack)
	require.NotContains(b.C.T, b.State(name), key, "expired late")
}

func TestRestore_KeepsDeadlines(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		bc := c.Clients.Backup()
		bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "permanent"}, putWithTTL("short", 2*time.Second))
		deadline := putExpiring(bc, "default", "long", 5*time.Second)
		time.Sleep(time.Second)
		file, _ := bc.MustSave("default")

		time.Sleep(1500 * time.Millisecond)
		res, err := bc.Restore(t.Context(), bytes.NewReader(file), backup.Target{Map: "copy"})
		require.NoError(t, err)
		require.Equal(t, 2, res.Maps[0].Keys)
		require.Equal(t, 1, res.Maps[0].SkippedExpired)
		require.Contains(t, res.Notes[0], "--ignore-age")

		bc.RequireState("copy", map[string]string{"permanent": "", "long": "saved"})
		requireExpiresAt(bc, "copy", "long", deadline, restoreSlack)
	})
}

// The option applies to the backup's keys, but not to those that it replaces.
func TestRestore_IgnoresAgeOnRequest(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		putExpiring(bc, "default", "token", 30*time.Second)
		time.Sleep(10500 * time.Millisecond)
		file, _ := bc.MustSave("default")
		time.Sleep(25 * time.Second)

		// One previous key becomes due while it is copied.
		previous := putExpiring(bc, "default", "previous", 10*time.Second)
		putExpiring(bc, "default", "due", 2*time.Second)
		bc.OnHalfway("restoring", "default-old-1", func() { time.Sleep(3 * time.Second) })

		start := time.Now()
		res, err := bc.Restore(t.Context(), bytes.NewReader(file), backup.Target{Map: "default", Replace: true, IgnoreAge: true})
		require.NoError(t, err)
		require.Equal(t, 1, res.Maps[0].Keys)
		require.Empty(t, res.Notes)

		bc.RequireState("default-old-1", map[string]string{"previous": "saved"})
		requireExpiresAt(bc, "default-old-1", "previous", previous, restoreSlack)
		requireExpiresAt(bc, "default", "token", start.Add(20*time.Second), time.Second)
	})
}

// The key is staged in the first step, and is due when it is read back from the next primary.
func TestRestore_RunsDeadlinesInStage(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		want := bc.Fill("default", "a")
		want["b"] = "saved"
		putExpiring(bc, "default", "a", 5*time.Second)
		deadline := putExpiring(bc, "default", "b", 20*time.Second)
		file, _ := bc.MustSave("default")

		primary, _ := c.Roles()
		bc.OnHalfway("restoring", "default", func() {
			c.Nodes.Crash(primary)
			time.Sleep(8 * time.Second)
		})
		require.Equal(t, len(want)+1, bc.MustRestore(file, framework.ReplaceDefault).Keys)

		bc.RequireState("default", want)
		requireExpiresAt(bc, "default", "b", deadline, restoreSlack)
	})
}

// The keys of an interrupted cluster restore expire before it is resumed, which also advances the map's revision.
func TestClusterRestore_ResumesAfterKeysExpire(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc, all := c.Clients.Backup(), backup.Target{Replace: true}
		c.Admin.CreateMap("orders")
		putExpiring(bc, "default", "short", 10*time.Second)
		putExpiring(bc, "orders", "short", 10*time.Second)
		deadline := putExpiring(bc, "orders", "long", 30*time.Second)
		file, _ := bc.MustSave("")
		c.Admin.DeleteMap("orders")

		killed := bc.Cluster
		killed.Request = func(ctx context.Context, method, path string, message, response any) error {
			if method == http.MethodPut {
				return errKilled
			}
			return bc.Request(ctx, method, path, message, response)
		}
		_, err := killed.Restore(t.Context(), bytes.NewReader(file), all)
		require.ErrorContains(t, err, "To finish the restore, rerun the command")

		time.Sleep(12 * time.Second)
		orders := bc.MustRestore(file, all)
		require.Equal(t, []any{"orders", 1, 1}, []any{orders.Name, orders.Keys, orders.SkippedExpired})
		require.Empty(t, bc.State("default"))
		require.Empty(t, bc.State("default-old-1"))
		requireExpiresAt(bc, "orders", "long", deadline, restoreSlack)
	})
}

func TestBackup_DoesNotWaitForExpiry(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()

		// The keys are so long that only the first expiry records fit into the journal's preallocated space.
		var puts []kv.Op
		for i := range 1000 {
			puts = append(puts, putWithTTL(fmt.Sprintf("%01000d", i), 20*time.Second))
		}
		bc.Do("default", puts...)
		time.Sleep(10 * time.Second)
		c.Disks.FillAll()
		time.Sleep(25 * time.Second)

		start := time.Now()
		file, saved := bc.MustSave("default")
		require.Less(t, time.Since(start), time.Second)
		overdue := saved.Maps[0].Keys
		require.Greater(t, overdue, len(puts)/2, "most keys cannot be deleted")

		c.Disks.FreeAll()
		time.Sleep(5 * time.Second)
		require.Equal(t, overdue, bc.MustRestore(file, backup.Target{Map: "copy"}).SkippedExpired)
	})
}

// The keys expire between the pages, and the later pages are served from the history of another replica.
func TestBackup_IncludesKeysThatExpireDuringIt(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		want := bc.Fill("default", "a")
		putExpiring(bc, "default", "z", 2*time.Second)

		_, standby := c.Roles()
		bc.OnHalfway("saving", "default", func() {
			c.Nodes.Crash(standby)
			time.Sleep(3 * time.Second)
		})
		file, saved := bc.MustSave("default")
		require.Equal(t, len(want)+1, saved.Maps[0].Keys)

		time.Sleep(time.Second)
		require.Equal(t, 1, bc.MustRestore(file, framework.ReplaceDefault).SkippedExpired)
		bc.RequireState("default", want)
	})
}

func TestRestore_GivesLeasesTheirFullTTL(t *testing.T) {
	t.Parallel()
	file, err := os.ReadFile("../../../../client/operations/backup/testdata/leases.jsonl")
	require.NoError(t, err)

	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		require.Equal(t, 3, bc.MustRestore(file, framework.ReplaceDefault).Keys)

		primary, release := bc.Primary(protocol.DefaultMap)
		defer release()
		for key, ttl := range map[string]time.Duration{"config": 0, "session/1": 30 * time.Minute, "session/2": 90 * time.Second} {
			res, err := kv.ReadTTL(t.Context(), primary, protocol.DefaultMap, key)
			require.NoError(t, err)
			require.InDelta(t, ttl.Seconds(), res.Remaining.Seconds(), 2, key)
		}
	})
}

// saveExpiringKeys returns a backup in which "short" has 1 s left and "long" 20 s.
// Every test starts at the same virtual time, so the backup is about as old as the cluster that restores it.
func saveExpiringKeys(t *testing.T) (file []byte, deadline time.Time) {
	t.Helper()
	framework.WithCluster(t, framework.TwoNodes(), func(_ *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		putExpiring(bc, "default", "short", time.Second)
		deadline = putExpiring(bc, "default", "long", 20*time.Second).Round(0)
		file, _ = bc.MustSave("default")
	})
	return file, deadline
}

func TestPartialRestore_KeepsRemainingTTL(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	file, deadline := saveExpiringKeys(t)
	checked, err := backup.Check(bytes.NewReader(file))
	require.NoError(t, err)

	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		time.Sleep(3 * time.Second) // Let the backup age.
		bc := c.Clients.Backup()
		putAll(bc, "newer", "default")

		res, err := backup.PartialRestore{
			Map: "default", From: "default", Selection: selectPrefix("lo"), Progress: bc.Progress,
			Record: func(context.Context, wire.PartialRestore) error { return nil },
			Txn:    func(ctx context.Context, txn kv.Txn) (*kv.TxnResult, error) { return bc.Lib.Txn(ctx, txn) },
		}.Run(t.Context(), openBytes(file), checked)
		require.NoError(t, err)
		require.Equal(t, []backup.Map{{Name: "default", Keys: 1, Revision: bc.Lib.Revision()}}, res.Maps)

		bc.RequireState("default", map[string]string{"k": "newer", "long": "saved"})
		requireExpiresAt(bc, "default", "long", deadline, restoreSlack)
	})
}
