package integration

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
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// backupClient takes and restores backups as the CLI does.
type backupClient struct {
	backup.Cluster
	c   *cluster
	lib *understudy.Client
}

// onHalfway arranges for fn to be called once, halfway through the given phase for the named map.
func (b *backupClient) onHalfway(phase, name string, fn func()) {
	called := false
	b.c.t.Cleanup(func() { require.True(b.c.t, called) })
	b.Progress = func(d, n string, done, total int) {
		if !called && d == phase && n == name && done > total/2 {
			called = true
			fn()
		}
	}
}

func (b *backupClient) mapClient(name string) *understudy.Client {
	b.c.t.Helper()
	m, err := b.lib.Map(b.c.t.Context(), name)
	require.NoError(b.c.t, err)
	return m
}

func (b *backupClient) do(name string, ops ...kv.Op) *kv.TxnResult {
	b.c.t.Helper()
	res, err := b.mapClient(name).Txn(b.c.t.Context(), kv.Txn{Then: ops})
	require.NoError(b.c.t, err)
	return res
}

// fill writes enough data to span several pages and restore steps, and returns the map's contents.
func (b *backupClient) fill(name, letter string) map[string]string {
	for i := range 20 {
		b.do(name, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k\xff", i), Value: strings.Repeat(letter, 30_000)})
	}
	return b.state(name)
}

func (b *backupClient) state(name string) map[string]string {
	b.c.t.Helper()
	state, err := b.mapClient(name).State(b.c.t.Context())
	require.NoError(b.c.t, err)
	return state
}

func (b *backupClient) requireState(name string, want map[string]string) {
	b.c.t.Helper()
	require.True(b.c.t, maps.Equal(want, b.state(name)), "contents of map %s", name)
}

func (b *backupClient) save(name string) ([]byte, backup.Result) {
	b.c.t.Helper()
	var file bytes.Buffer
	res, err := b.Save(b.c.t.Context(), &file, name)
	require.NoError(b.c.t, err)
	return file.Bytes(), res
}

func (b *backupClient) restore(file []byte, to backup.Target) backup.Map {
	b.c.t.Helper()
	res, err := b.Restore(b.c.t.Context(), bytes.NewReader(file), to)
	require.NoError(b.c.t, err)
	return res.Maps[0]
}

func (b *backupClient) requireRejected(file []byte, to backup.Target, reason string) {
	b.c.t.Helper()
	_, err := b.Restore(b.c.t.Context(), bytes.NewReader(file), to)
	require.ErrorContains(b.c.t, err, reason)
}

var replaceDefault = backup.Target{Map: "default", Replace: true}

func TestRestore_IntoNewCluster(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var file []byte
	var saved backup.Result
	var ann login
	want := map[string]map[string]string{}
	o := clusterOptions{nodes: 2, secret: true}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		bc := c.backupClient()
		c.createMap("gone")
		c.addUser(wire.UserRequest{Name: "bob", Permission: "write", Map: "gone"})
		c.deleteMap("gone") // gives later maps high revisions
		c.createMap("locks")
		c.createMap("orders")
		ann = c.addUser(wire.UserRequest{Name: "ann", Permission: "write", Map: "orders"})
		c.mustAdmin(http.MethodPatch, wire.PathConfig, `{"request_timeout":"7s"}`)
		bc.do("orders", kv.Op{Kind: kv.OpPut, Key: strings.Repeat("\xff", kv.MaxKey), Value: strings.Repeat("\xfe", kv.MaxValue)})
		want["default"], want["orders"] = bc.fill("default", "a"), bc.fill("orders", "b")
		bc.do("locks", kv.Op{Kind: kv.OpGrant, Lease: 7, TTL: 5 * time.Second})
		bc.do("locks", kv.Op{Kind: kv.OpPut, Key: "z", Lease: 7})
		bc.do("locks", kv.Op{Kind: kv.OpPut, Key: "a", Lease: 7})
		file, saved = bc.save("")
		bc.requireRejected(file, backup.Target{}, "the cluster is not empty")
	})
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		bc := c.backupClient()
		bc.onHalfway("restoring", "orders", func() {
			time.Sleep(8 * time.Second) // longer than the lease TTL
			require.Empty(t, bc.state("default"))
			_, err := bc.lib.Map(t.Context(), "locks")
			require.ErrorIs(t, err, understudy.ErrNoSuchMap)
			for _, addr := range []string{monitorAddress, address("app1")} {
				require.Equal(t, problem.NoSuchMap, c.http.send(http.MethodPut, addr+"/v1/maps/locks/kv/x", "").code())
			}
		})
		bc.restore(file, backup.Target{})
		time.Sleep(5 * time.Second)
		queue := bc.do("locks", kv.Op{Kind: kv.OpRange, End: kv.NoEnd}).Op(0).Entries
		require.Len(t, queue, 2)
		require.Greater(t, queue[0].Create, queue[1].Create)
		require.Greater(t, queue[0].Mod, queue[1].Mod)
		require.Greater(t, queue[1].Mod, saved.Maps[1].Revision)
		require.Equal(t, queue[0].Lease, queue[1].Lease)
		require.NotEqual(t, kv.LeaseID(7), queue[0].Lease)
		time.Sleep(3 * time.Second)
		require.Empty(t, bc.state("locks"))
		require.Equal(t, protocol.Duration(7*time.Second), c.http.cluster().Settings.RequestTimeout)

		c.loseRegistry()
		c.mustRebuild("", false)
		c.waitMaps("all replicas", fullyReplicated)
		for name, keys := range want {
			bc.requireState(name, keys)
		}
		lib, err := understudy.Open(understudy.Options{
			Monitors: []string{monitorAddress}, Dial: c.net.Host("ann").Dial, User: "ann", Password: ann.password,
			CAFile: c.caFile(),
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
		id := c.allMaps()["orders"].Map
		raw, end := lib.Service(id)
		defer end()
		_, err = raw.Range(t.Context(), &kv.RangeRequest{Map: id, End: kv.NoEnd, Source: kv.FromStage})
		require.ErrorContains(t, err, "lacks admin permission")
	})
}

func TestBackup_IsConsistentAtOneRevision(t *testing.T) {
	t.Parallel()
	compact := func(bc *backupClient) { bc.do("default", kv.Op{Kind: kv.OpCompact, At: bc.lib.Revision()}) }
	for name, fault := range map[string]func(bc *backupClient, primary, standby string){
		"compaction":    func(bc *backupClient, _, _ string) { compact(bc) },
		"primary dies":  func(bc *backupClient, primary, _ string) { bc.c.crash(primary); bc.fill("default", "c") },
		"standby hangs": func(bc *backupClient, _, standby string) { bc.c.freeze(standby) },
		"both": func(bc *backupClient, _, standby string) {
			bc.c.crash(standby)
			compact(bc)
			time.Sleep(16 * time.Second) // the primary retains the state that fill read
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				bc := c.backupClient()
				primary, standby := c.roles()
				want := bc.fill("default", "a")
				bc.onHalfway("saving", "default", func() { bc.fill("default", "b"); fault(bc, primary, standby) })
				if name == "both" {
					_, err := bc.Save(t.Context(), new(bytes.Buffer), "")
					require.ErrorContains(t, err, "retry the backup")
					return
				}
				file, res := bc.save("default")
				require.Equal(t, standby, res.Maps[0].Node)
				bc.restore(file, backup.Target{Map: "copy"})
				bc.requireState("copy", want)
			})
		})
	}
}

// No request may fail, and every acknowledged write must end up in either the previous contents or the restored map.
func TestRestore_ReplacesMapInUse(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for name, fault := range map[string]func(c *cluster, primary, standby string){
		"no fault":     func(*cluster, string, string) {},
		"primary dies": func(c *cluster, primary, _ string) { c.powerOff(primary) },
		"replacement node is promoted": func(c *cluster, primary, standby string) {
			c.crash(standby)
			c.waitInSync(primary)
			c.wipe(standby)
			c.start(standby)
			c.waitInSync("app1", "app2")
			c.crash(primary)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				bc := c.backupClient()
				primary, standby := c.roles()
				want := bc.fill("default", "a")
				file, _ := bc.save("")
				former := bc.fill("default", "b")
				raw, end := bc.Primary(protocol.DefaultMap)
				defer end()
				watch, err := raw.Watch(t.Context(), &kv.WatchRequest{Key: "k\xff1", After: bc.lib.Revision()})
				require.NoError(t, err)
				defer watch.Close()
				written, failed := map[string]kv.Revision{}, make(chan error, 1)
				writing, stop := context.WithCancel(t.Context())
				defer stop()
				go func() {
					var err error
					for n := 0; err == nil && writing.Err() == nil; n++ {
						written[strconv.Itoa(n)], err = bc.lib.Put(t.Context(), strconv.Itoa(n), nil)
						time.Sleep(10 * time.Millisecond)
					}
					failed <- err
				}()
				bc.onHalfway("restoring", "default", func() { fault(c, primary, standby) })
				done := bc.restore(file, replaceDefault)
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
				bc.requireState("default", want)
				require.Equal(t, "default-old-1", done.RetainedMap)
				bc.requireState(done.RetainedMap, former)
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
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		primary, standby := c.roles()
		c.mustAdmin(http.MethodPost, wire.PathRestore, `{"name":"high","epoch":500,"create":true}`)
		c.deleteMap("high")
		c.createMap("high")
		file, saved := bc.save("high")
		bc.requireRejected(file, replaceDefault, "copy another map with --from: high")
		c.crash(standby)
		c.waitInSync(primary)
		done := bc.restore(file, backup.Target{Map: "default", From: "high", Replace: true})
		require.Greater(t, done.Revision, saved.Maps[0].Revision)
		c.powerOff(primary)
		c.start(standby)
		time.Sleep(2 * time.Second)
		c.mustAdmin(http.MethodPost, "/v1/failover", `{"to":"`+standby+`","force":true,"reason":"burnt","confirm_stopped":true}`)
		require.Greater(t, bc.do("default", kv.Op{Kind: kv.OpPut, Key: "a"}).Revision, done.Revision+kv.RevisionBump/4)
	})
}

// withRevision returns a backup of an empty default map at the given revision.
func withRevision(revision kv.Revision) []byte {
	var file []byte
	for _, line := range []string{
		`{"type":"understudy-backup","format":1,"maps":["default"]}` + "\n",
		fmt.Sprintf(`{"type":"map","map":"default","revision":"%s","keys":0}`+"\n", revision),
		"",
	} {
		file = append(file, line...)
		file = fmt.Appendf(file, `{"type":"sum","sha256":"%x"}`+"\n", sha256.Sum256(file))
	}
	return file
}

func TestBackup_WorksAfterRestoreAtRevisionLimit(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	const highest = kv.MaxRestored / 2
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		for _, revision := range []kv.Revision{highest + 1, kv.MaxRestored, math.MaxUint64} {
			bc.requireRejected(withRevision(revision), backup.Target{Map: "high"}, "exceeds the restore limit")
			_, err := backup.Check(bytes.NewReader(withRevision(revision)))
			require.ErrorContains(t, err, "exceeds the restore limit")
		}
		c.createMap("orders")
		bc.do("orders", kv.Op{Kind: kv.OpPut, Key: "k", Value: "v"})
		_, saved := bc.save("orders")
		require.Less(t, saved.Maps[0].Revision, kv.RevisionBump, "a rejected file must not raise the revision")

		bc.restore(withRevision(highest), replaceDefault)
		file, _ := bc.save("")
		bc.restore(file, backup.Target{Map: "default", From: "orders", Replace: true})
		bc.requireState("default", map[string]string{"k": "v"})

		// Older clients and manual admin requests can raise a map's revision up to the monitors' limit.
		request := fmt.Sprintf(`{"name":"high","epoch":%d,"create":true}`, kv.EpochAbove(kv.MaxRestored))
		c.mustAdmin(http.MethodPost, wire.PathRestore, request)
		c.deleteMap("high")
		c.createMap("high")
		_, saved = bc.save("high")
		require.Greater(t, saved.Maps[0].Revision, kv.MaxRestored)
	})
}

func TestRestore_FailureChangesNothing(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		bc.fill("default", "a")
		file, _ := bc.save("")
		one, _ := bc.save("default")
		want, revision := bc.fill("default", "b"), bc.lib.Revision()
		bc.requireRejected(file, backup.Target{}, "map is not empty: add --replace")
		bc.requireRejected(one, backup.Target{}, "add --map default")
		bc.requireRejected(file, backup.Target{Map: "default"}, "map default already exists")
		bc.requireRejected(file, backup.Target{Map: "new", From: "other"}, "the backup contains no map other")
		for _, to := range []backup.Target{{Map: "new"}, replaceDefault} {
			bc.requireRejected(file[:len(file)-1], to, "truncated")
			bc.requireRejected(bytes.Replace(file, []byte("aaaaaaaaaaaaaaaa"), []byte("b"), 1), to, "checksum mismatch")
			ctx, interrupt := context.WithCancel(t.Context())
			bc.onHalfway("checking", to.Map, interrupt)
			_, err := bc.Restore(ctx, bytes.NewReader(file), to)
			require.ErrorContains(t, err, "nothing was restored")
			bc.onHalfway("restoring", to.Map, c.fillDisks)
			bc.requireRejected(file, to, "full")
			c.freeDisks()
			c.waitMaps("all replicas", fullyReplicated)
			time.Sleep(3 * time.Second) // let the nodes detect the free space
		}
		bc.requireState("default", want)
		require.Equal(t, revision, bc.lib.Revision())
		require.Equal(t, []string{"default"}, slices.Collect(maps.Keys(c.allMaps())))
	})
}

func TestRestore_SurvivesLostMonitorResponse(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(_ *testing.T, c *cluster) {
		bc := c.backupClient()
		want := bc.fill("default", "a")
		file, _ := bc.save("")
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
		bc.requireState(bc.restore(file, replaceDefault).RetainedMap, want)
		bc.requireState("default", want)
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

func (b *backupClient) killedAfter(remaining int) backup.Cluster {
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
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		bc.do("default", kv.Op{Kind: kv.OpPut, Key: "k", Value: "saved"})
		file, _ := bc.save("")
		for steps := 0; ; steps++ {
			bc.do("default", kv.Op{Kind: kv.OpPut, Key: "k", Value: "former"})
			_, err := bc.killedAfter(steps).Restore(t.Context(), bytes.NewReader(file), replaceDefault)
			if err == nil {
				require.Greater(t, steps, 8)
				return
			}
			require.ErrorIs(t, err, errKilled)
			if c.read("default", "k") == "former" {
				require.ErrorContains(t, err, "nothing was restored")
				bc.restore(file, replaceDefault)
			} else {
				bc.requireRejected(file, replaceDefault, "Its previous keys are now in map default-old-")
			}
			require.Equal(t, "saved", c.read("default", "k"))
			require.Equal(t, "former", c.read("default-old-1", "k"))
			for name, m := range c.allMaps() {
				require.False(t, m.Hidden)
				if name != "default" {
					c.deleteMap(name)
				}
			}
		}
	})
}
