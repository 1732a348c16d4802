package operations

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

func requireRejected(b *framework.BackupClient, file []byte, to backup.Target, reason string) {
	b.C.T.Helper()
	_, err := b.Restore(b.C.T.Context(), bytes.NewReader(file), to)
	require.ErrorContains(b.C.T, err, reason)
}

func TestRestore_IntoNewCluster(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var file []byte
	var saved backup.Result
	var ann framework.Login
	want := map[string]map[string]string{}
	o := framework.Options{Nodes: 2, Secret: true}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		bc := c.Clients.Backup()
		c.Admin.CreateMap("gone")
		c.Admin.AddUser(wire.UserRequest{Name: "bob", Permission: "write", Map: "gone"})
		c.Admin.DeleteMap("gone") // gives later maps high revisions
		c.Admin.CreateMap("locks")
		c.Admin.CreateMap("orders")
		ann = c.Admin.AddUser(wire.UserRequest{Name: "ann", Permission: "write", Map: "orders"})
		c.Admin.MustSend(http.MethodPatch, wire.PathConfig, `{"request_timeout":"7s","offers_disabled":true}`)
		bc.Do("orders", kv.Op{Kind: kv.OpPut, Key: strings.Repeat("\xff", kv.MaxKey), Value: strings.Repeat("\xfe", kv.MaxValue)})
		want["default"], want["orders"] = bc.Fill("default", "a"), bc.Fill("orders", "b")
		bc.Do("locks", kv.Op{Kind: kv.OpGrant, Lease: 7, TTL: 5 * time.Second})
		bc.Do("locks", kv.Op{Kind: kv.OpPut, Key: "z", Lease: 7})
		bc.Do("locks", kv.Op{Kind: kv.OpPut, Key: "a", Lease: 7})
		file, saved = bc.MustSave("")
		requireRejected(bc, file, backup.Target{}, "the cluster is not empty")
	})
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		bc := c.Clients.Backup()
		bc.OnHalfway("restoring", "orders", func() {
			time.Sleep(8 * time.Second) // longer than the lease TTL
			require.Empty(t, bc.State("default"))
			_, err := bc.Lib.Map(t.Context(), "locks")
			require.ErrorIs(t, err, understudy.ErrNoSuchMap)
			for _, addr := range []string{framework.MonitorAddress, framework.NodeAt("app1")} {
				require.Equal(t, problem.NoSuchMap, c.HTTP.Send(http.MethodPut, addr+"/v1/maps/locks/kv/x", "").Code())
			}
		})
		bc.MustRestore(file, backup.Target{})
		time.Sleep(5 * time.Second)
		queue := bc.Do("locks", kv.Op{Kind: kv.OpRange, End: kv.NoEnd}).Op(0).Entries
		require.Len(t, queue, 2)
		require.Greater(t, queue[0].Create, queue[1].Create)
		require.Greater(t, queue[0].Mod, queue[1].Mod)
		require.Greater(t, queue[1].Mod, saved.Maps[1].Revision)
		require.Equal(t, queue[0].Lease, queue[1].Lease)
		require.NotEqual(t, kv.LeaseID(7), queue[0].Lease)
		time.Sleep(3 * time.Second)
		require.Empty(t, bc.State("locks"))
		require.Equal(t, protocol.Duration(7*time.Second), c.HTTP.Cluster().Settings.RequestTimeout)
		require.True(t, c.HTTP.Cluster().Settings.OffersDisabled)

		c.Monitors.LoseRegistry()
		c.Admin.MustRebuild("", false)
		c.WaitMaps("all replicas", framework.FullyReplicated)
		for name, keys := range want {
			bc.RequireState(name, keys)
		}
		lib, err := understudy.Open(understudy.Options{
			Monitors: []string{framework.MonitorAddress}, Dial: c.Net.Host("ann").Dial, User: "ann", Password: ann.Password,
			CAFile: c.CAFile(),
		})
		require.NoError(t, err)
		defer lib.Close()
		orders, err := lib.Map(t.Context(), "orders")
		require.NoError(t, err)
		_, err = orders.Put(t.Context(), "x", nil)
		require.NoError(t, err)
		_, err = lib.Map(t.Context(), "locks")
		require.ErrorContains(t, err, "user ann has no grant for this map")
		_, err = orders.Txn(t.Context(), kv.Txn{Then: []kv.Op{(&kv.Restore{Step: kv.StepBegin, ID: 1, Replace: true}).Op()}})
		require.ErrorContains(t, err, "lacks admin permission")
		id := c.AllMaps()["orders"].Map
		raw, end := lib.Service(id)
		defer end()
		_, err = raw.Range(t.Context(), &kv.RangeRequest{Map: id, End: kv.NoEnd, Source: kv.FromStage})
		require.ErrorContains(t, err, "lacks admin permission")
	})
}

func TestBackup_IsConsistentAtOneRevision(t *testing.T) {
	t.Parallel()
	compact := func(bc *framework.BackupClient) { bc.Do("default", kv.Op{Kind: kv.OpCompact, At: bc.Lib.Revision()}) }
	for name, fault := range map[string]func(bc *framework.BackupClient, primary, standby string){
		"compaction": func(bc *framework.BackupClient, _, _ string) { compact(bc) },
		"primary dies": func(bc *framework.BackupClient, primary, _ string) {
			bc.C.Nodes.Crash(primary)
			bc.Fill("default", "c")
		},
		"standby hangs": func(bc *framework.BackupClient, _, standby string) { bc.C.Freeze(standby) },
		"both": func(bc *framework.BackupClient, _, standby string) {
			bc.C.Nodes.Crash(standby)
			compact(bc)
			time.Sleep(16 * time.Second) // the primary retains the state that fill read
		},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				bc := c.Clients.Backup()
				primary, standby := c.Roles()
				want := bc.Fill("default", "a")
				bc.OnHalfway("saving", "default", func() { bc.Fill("default", "b"); fault(bc, primary, standby) })
				if name == "both" {
					_, err := bc.Save(t.Context(), new(bytes.Buffer), "")
					require.ErrorContains(t, err, "retry the backup")
					return
				}
				file, res := bc.MustSave("default")
				require.Equal(t, standby, res.Maps[0].Node)
				bc.MustRestore(file, backup.Target{Map: "copy"})
				bc.RequireState("copy", want)
			})
		})
	}
}

// No request may fail, and every acknowledged write must end up in either the previous contents or the restored map.
func TestRestore_ReplacesMapInUse(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, fault := range map[string]func(c *framework.Cluster, primary, standby string){
		"no fault":     func(*framework.Cluster, string, string) {},
		"primary dies": func(c *framework.Cluster, primary, _ string) { c.Nodes.PowerOff(primary) },
		"replacement node is promoted": func(c *framework.Cluster, primary, standby string) {
			c.Nodes.Crash(standby)
			c.WaitInSync(primary)
			c.Nodes.Wipe(standby)
			c.Nodes.Start(standby)
			c.WaitInSync("app1", "app2")
			c.Nodes.Crash(primary)
		},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				bc := c.Clients.Backup()
				primary, standby := c.Roles()
				want := bc.Fill("default", "a")
				file, _ := bc.MustSave("")
				former := bc.Fill("default", "b")
				raw, end := bc.Primary(protocol.DefaultMap)
				defer end()
				watch, err := raw.Watch(t.Context(), &kv.WatchRequest{Key: "k\xff1", After: bc.Lib.Revision()})
				require.NoError(t, err)
				defer watch.Close()
				written, failed := map[string]kv.Revision{}, make(chan error, 1)
				writing, stop := context.WithCancel(t.Context())
				defer stop()
				go func() {
					var err error
					for n := 0; err == nil && writing.Err() == nil; n++ {
						written[strconv.Itoa(n)], err = bc.Lib.Put(t.Context(), strconv.Itoa(n), nil)
						time.Sleep(10 * time.Millisecond)
					}
					failed <- err
				}()
				bc.OnHalfway("restoring", "default", func() { fault(c, primary, standby) })
				done := bc.MustRestore(file, framework.ReplaceDefault)
				time.Sleep(100 * time.Millisecond)
				stop()
				require.NoError(t, <-failed)
				for key, at := range written {
					if at > done.Revision {
						want[key] = ""
					} else {
						former[key] = ""
					}
				}
				bc.RequireState("default", want)
				require.Equal(t, "default-old-1", done.RetainedMap)
				bc.RequireState(done.RetainedMap, former)
				for i := 0; err == nil && i < 5; i++ {
					_, err = watch.Next(t.Context(), time.Second)
				}
				require.Equal(t, problem.Compacted, problem.CodeOf(err))
			})
		})
	}
}

func TestForcedFailover_ExceedsMissedRestoreRevision(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		primary, standby := c.Roles()
		c.Admin.MustSend(http.MethodPost, wire.PathRestore, `{"name":"high","epoch":500,"create":true}`)
		c.Admin.DeleteMap("high")
		c.Admin.CreateMap("high")
		file, saved := bc.MustSave("high")
		requireRejected(bc, file, framework.ReplaceDefault, "copy another map with --from: high")
		c.Nodes.Crash(standby)
		c.WaitInSync(primary)
		done := bc.MustRestore(file, backup.Target{Map: "default", From: "high", Replace: true})
		require.Greater(t, done.Revision, saved.Maps[0].Revision)
		c.Nodes.PowerOff(primary)
		c.Nodes.Start(standby)
		time.Sleep(2 * time.Second)
		c.Admin.MustSend(http.MethodPost, "/v1/failover", `{"to":"`+standby+`","force":true,"reason":"burnt","confirm_stopped":true}`)
		require.Greater(t, bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "a"}).Revision, done.Revision+kv.RevisionBump/4)
	})
}

// withRevision returns a backup of an empty default map at the given revision.
func withRevision(revision kv.Revision) []byte {
	var file []byte
	for _, line := range []string{
		`{"type":"understudy-backup","format":2,"maps":["default"]}` + "\n",
		fmt.Sprintf(`{"type":"map","map":"default","revision":"%s","keys":0}`+"\n", revision),
		"",
	} {
		file = append(file, line...)
		file = fmt.Appendf(file, `{"type":"sum","sha256":"%x"}`+"\n", sha256.Sum256(file))
	}
	return file
}

func TestBackup_WorksAfterRestoreAtRevisionLimit(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	const highest = kv.MaxRestored / 2
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		for _, revision := range []kv.Revision{highest + 1, kv.MaxRestored, math.MaxUint64} {
			requireRejected(bc, withRevision(revision), backup.Target{Map: "high"}, "exceeds the restore limit")
			_, err := backup.Check(bytes.NewReader(withRevision(revision)))
			require.ErrorContains(t, err, "exceeds the restore limit")
		}
		c.Admin.CreateMap("orders")
		bc.Do("orders", kv.Op{Kind: kv.OpPut, Key: "k", Value: "v"})
		_, saved := bc.MustSave("orders")
		require.Less(t, saved.Maps[0].Revision, kv.RevisionBump, "a rejected file must not raise the revision")

		bc.MustRestore(withRevision(highest), framework.ReplaceDefault)
		file, _ := bc.MustSave("")
		bc.MustRestore(file, backup.Target{Map: "default", From: "orders", Replace: true})
		bc.RequireState("default", map[string]string{"k": "v"})

		// A manual admin request can raise a map's revision up to the monitors' limit.
		request := fmt.Sprintf(`{"name":"high","epoch":%d,"create":true}`, kv.EpochAbove(kv.MaxRestored))
		c.Admin.MustSend(http.MethodPost, wire.PathRestore, request)
		c.Admin.DeleteMap("high")
		c.Admin.CreateMap("high")
		_, saved = bc.MustSave("high")
		require.Greater(t, saved.Maps[0].Revision, kv.MaxRestored)
	})
}

func TestRestore_FailureChangesNothing(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		bc.Fill("default", "a")
		file, _ := bc.MustSave("")
		one, _ := bc.MustSave("default")
		want, revision := bc.Fill("default", "b"), bc.Lib.Revision()
		requireRejected(bc, file, backup.Target{}, "map is not empty: add --replace")
		requireRejected(bc, one, backup.Target{}, "add --map default")
		requireRejected(bc, file, backup.Target{Map: "default"}, "map default already exists")
		requireRejected(bc, file, backup.Target{Map: "new", From: "other"}, "the backup contains no map other")
		for _, to := range []backup.Target{{Map: "new"}, framework.ReplaceDefault} {
			requireRejected(bc, file[:len(file)-1], to, "truncated")
			requireRejected(bc, bytes.Replace(file, []byte("aaaaaaaaaaaaaaaa"), []byte("b"), 1), to, "checksum mismatch")
			ctx, interrupt := context.WithCancel(t.Context())
			bc.OnHalfway("checking", to.Map, interrupt)
			_, err := bc.Restore(ctx, bytes.NewReader(file), to)
			require.ErrorContains(t, err, "nothing was restored")
			bc.OnHalfway("restoring", to.Map, c.Disks.FillAll)
			requireRejected(bc, file, to, "full")
			c.Disks.FreeAll()
			c.WaitMaps("all replicas", framework.FullyReplicated)
			time.Sleep(3 * time.Second) // let the nodes detect the free space
		}
		bc.RequireState("default", want)
		require.Equal(t, revision, bc.Lib.Revision())
		require.Equal(t, []string{"default"}, slices.Collect(maps.Keys(c.AllMaps())))
	})
}

func TestRestore_SurvivesLostMonitorResponse(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(_ *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		want := bc.Fill("default", "a")
		file, _ := bc.MustSave("")
		request, started := bc.Request, 0
		bc.Request = func(ctx context.Context, method, path string, message, response any) error {
			err := request(ctx, method, path, message, response)
			if method == http.MethodPost {
				started++
				if started%2 == 1 {
					return problem.Errorf(problem.OutcomeUnknown, "the connection broke")
				}
			}
			return err
		}
		bc.RequireState(bc.MustRestore(file, framework.ReplaceDefault).RetainedMap, want)
		bc.RequireState("default", want)
	})
}

// killedService simulates a client that is killed after a number of admin requests and writes.
type killedService struct {
	kv.Service
	remaining *int
}

var errKilled = errors.New("killed")

func (s killedService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	*s.remaining--
	if *s.remaining < 0 {
		return nil, errKilled
	}
	return s.Service.Txn(ctx, t)
}

func killedAfter(b *framework.BackupClient, remaining int) backup.Cluster {
	c := b.Cluster
	c.Primary = func(id protocol.MapID) (kv.Service, func()) {
		s, end := b.Primary(id)
		return killedService{s, &remaining}, end
	}
	c.Request = func(ctx context.Context, method, path string, message, response any) error {
		remaining--
		if remaining < 0 {
			return errKilled
		}
		return b.Request(ctx, method, path, message, response)
	}
	return c
}

func TestRestore_CanBeRetriedAfterKill(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "k", Value: "saved"})
		file, _ := bc.MustSave("")
		for steps := 0; ; steps++ {
			bc.Do("default", kv.Op{Kind: kv.OpPut, Key: "k", Value: "former"})
			_, err := killedAfter(bc, steps).Restore(t.Context(), bytes.NewReader(file), framework.ReplaceDefault)
			if err == nil {
				require.Greater(t, steps, 8)
				return
			}
			require.ErrorIs(t, err, errKilled)
			if c.Clients.Read("default", "k") == "former" {
				require.ErrorContains(t, err, "nothing was restored")
				bc.MustRestore(file, framework.ReplaceDefault)
			} else {
				requireRejected(bc, file, framework.ReplaceDefault, "Its previous keys are now in map default-old-")
			}
			require.Equal(t, "saved", c.Clients.Read("default", "k"))
			require.Equal(t, "former", c.Clients.Read("default-old-1", "k"))
			for name, m := range c.AllMaps() {
				require.False(t, m.Hidden)
				if name != "default" {
					c.Admin.DeleteMap(name)
				}
			}
		}
	})
}
