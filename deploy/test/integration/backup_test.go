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

	"understudy.example/client/backup"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// backupClient takes and restores backups as the CLI does.
type backupClient struct {
	backup.Cluster
	c   *cluster
	lib *understudy.Client
}

func (c *cluster) backupClient() *backupClient {
	a := &backupClient{c: c, lib: c.library()}
	c.t.Cleanup(a.lib.Close)
	a.Cluster = backup.Cluster{
		Primary: a.lib.Service, Standby: rpc.ClientOptions{Dial: c.clientDial(libraryHost)}, Progress: func(string, string, int, int) {},
		Request: func(ctx context.Context, method, path string, message, response any) (err error) {
			for range 50 {
				if err = web.Call(ctx, c.http.http, method, monitorAddress, path, message, response); !problem.CodeOf(err).Meaning().Retryable {
					break
				}
				time.Sleep(100 * time.Millisecond)
			}
			return err
		},
	}
	return a
}

// halfway arranges for fn to be called once, halfway through the given phase for the named map.
func (b *backupClient) halfway(doing, name string, fn func()) {
	called := false
	b.c.t.Cleanup(func() { require.True(b.c.t, called) })
	b.Progress = func(d, n string, done, of int) {
		if !called && d == doing && n == name && done > of/2 {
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

func (b *backupClient) rejects(file []byte, to backup.Target, why string) {
	b.c.t.Helper()
	_, err := b.Restore(b.c.t.Context(), bytes.NewReader(file), to)
	require.ErrorContains(b.c.t, err, why)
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
		c.lanLinks()
		a := c.backupClient()
		c.createMap("gone")
		c.addUser(wire.UserRequest{Name: "bob", Permission: "write", Map: "gone"})
		c.dropMap("gone") // gives later maps high revisions
		c.createMap("locks")
		c.createMap("orders")
		ann = c.addUser(wire.UserRequest{Name: "ann", Permission: "write", Map: "orders"})
		c.mustAdmin(http.MethodPatch, wire.PathConfig, `{"hold":"7s"}`)
		a.do("orders", kv.Op{Kind: kv.OpPut, Key: strings.Repeat("\xff", kv.MaxKey), Value: strings.Repeat("\xfe", kv.MaxValue)})
		want["default"], want["orders"] = a.fill("default", "a"), a.fill("orders", "b")
		a.do("locks", kv.Op{Kind: kv.OpGrant, Lease: 7, TTL: 5 * time.Second})
		a.do("locks", kv.Op{Kind: kv.OpPut, Key: "z", Lease: 7})
		a.do("locks", kv.Op{Kind: kv.OpPut, Key: "a", Lease: 7})
		file, saved = a.save("")
		a.rejects(file, backup.Target{}, "the cluster is not empty")
	})
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.lanLinks()
		a := c.backupClient()
		a.halfway("restoring", "orders", func() {
			time.Sleep(8 * time.Second) // longer than the lease TTL
			require.Empty(t, a.state("default"))
			_, err := a.lib.Map(t.Context(), "locks")
			require.ErrorIs(t, err, understudy.ErrNoSuchMap)
			for _, at := range []string{monitorAddress, address("app1")} {
				require.Equal(t, problem.NoSuchMap, c.http.send(http.MethodPut, at+"/v1/maps/locks/kv/x", "").code())
			}
		})
		a.restore(file, backup.Target{})
		time.Sleep(5 * time.Second)
		queue := a.do("locks", kv.Op{Kind: kv.OpRange, End: kv.NoEnd}).Op(0).Entries
		require.Len(t, queue, 2)
		require.Greater(t, queue[0].Create, queue[1].Create)
		require.Greater(t, queue[0].Mod, queue[1].Mod)
		require.Greater(t, queue[1].Mod, saved.Maps[1].Revision)
		require.Equal(t, queue[0].Lease, queue[1].Lease)
		require.NotEqual(t, kv.LeaseID(7), queue[0].Lease)
		time.Sleep(3 * time.Second)
		require.Empty(t, a.state("locks"))
		require.Equal(t, protocol.Duration(7*time.Second), c.http.cluster().Settings.RequestTimeout)

		c.loseRegistry()
		c.mustRebuild("", false)
		c.waitMaps("all replicas", fullyReplicated)
		for name, keys := range want {
			a.requireState(name, keys)
		}
		lib, err := understudy.Open(understudy.Options{Monitors: []string{monitorAddress}, Dial: c.net.Host("ann").Dial, User: "ann", Password: ann.password, CAFile: c.caFile()})
		require.NoError(t, err)
		defer lib.Close()
		orders, err := lib.Map(t.Context(), "orders")
		require.NoError(t, err)
		_, err = orders.Put(t.Context(), "x", nil)
		require.NoError(t, err)
		_, err = lib.Map(t.Context(), "locks")
		require.ErrorContains(t, err, " permission")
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
	compact := func(a *backupClient) { a.do("default", kv.Op{Kind: kv.OpCompact, At: a.lib.Revision()}) }
	for name, fault := range map[string]func(a *backupClient, primary, standby string){
		"compaction":    func(a *backupClient, _, _ string) { compact(a) },
		"primary dies":  func(a *backupClient, primary, _ string) { a.c.crash(primary); a.fill("default", "c") },
		"standby hangs": func(a *backupClient, _, standby string) { a.c.freeze(standby) },
		"both": func(a *backupClient, _, standby string) {
			a.c.crash(standby)
			compact(a)
			time.Sleep(16 * time.Second) // the primary retains the state that fill read
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				a := c.backupClient()
				primary, standby := c.roles()
				want := a.fill("default", "a")
				a.halfway("saving", "default", func() { a.fill("default", "b"); fault(a, primary, standby) })
				if name == "both" {
					_, err := a.Save(t.Context(), new(bytes.Buffer), "")
					require.ErrorContains(t, err, "retry the backup")
					return
				}
				file, res := a.save("default")
				require.Equal(t, standby, res.Maps[0].Node)
				a.restore(file, backup.Target{Map: "copy"})
				a.requireState("copy", want)
			})
		})
	}
}

// No request may fail, and every acknowledged write must end up in either the previous contents or the restored map.
func TestRestore_ReplacesMapInUse(t *testing.T) {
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
				a := c.backupClient()
				primary, standby := c.roles()
				want := a.fill("default", "a")
				file, _ := a.save("")
				former := a.fill("default", "b")
				raw, end := a.Primary(protocol.DefaultMap)
				defer end()
				watch, err := raw.Watch(t.Context(), &kv.WatchRequest{Key: "k\xff1", After: a.lib.Revision()})
				require.NoError(t, err)
				defer watch.Close()
				written, failed := map[string]kv.Revision{}, make(chan error, 1)
				writing, stop := context.WithCancel(t.Context())
				defer stop()
				go func() {
					var err error
					for n := 0; err == nil && writing.Err() == nil; n++ {
						written[strconv.Itoa(n)], err = a.lib.Put(t.Context(), strconv.Itoa(n), nil)
						time.Sleep(10 * time.Millisecond)
					}
					failed <- err
				}()
				a.halfway("restoring", "default", func() { fault(c, primary, standby) })
				done := a.restore(file, replaceDefault)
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
				a.requireState("default", want)
				require.Equal(t, "default-old-1", done.RetainedMap)
				a.requireState(done.RetainedMap, former)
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
		a := c.backupClient()
		primary, standby := c.roles()
		c.mustAdmin(http.MethodPost, wire.PathRestore, `{"name":"high","epoch":500,"create":true}`)
		c.dropMap("high")
		c.createMap("high")
		file, saved := a.save("high")
		a.rejects(file, replaceDefault, "add --from with one of high")
		c.crash(standby)
		c.waitInSync(primary)
		done := a.restore(file, backup.Target{Map: "default", From: "high", Replace: true})
		require.Greater(t, done.Revision, saved.Maps[0].Revision)
		c.powerOff(primary)
		c.start(standby)
		time.Sleep(2 * time.Second)
		c.mustAdmin(http.MethodPost, "/v1/failover", `{"to":"`+standby+`","force":true,"reason":"burnt","primary_is_stopped":true}`)
		require.Greater(t, a.do("default", kv.Op{Kind: kv.OpPut, Key: "a"}).Revision, done.Revision+kv.RevisionBump/4)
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
	t.Parallel()
	const highest = kv.MaxRestored / 2
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		a := c.backupClient()
		for _, revision := range []kv.Revision{highest + 1, kv.MaxRestored, math.MaxUint64} {
			a.rejects(withRevision(revision), backup.Target{Map: "high"}, "exceeds the restore limit")
			_, err := backup.Check(bytes.NewReader(withRevision(revision)))
			require.ErrorContains(t, err, "exceeds the restore limit")
		}
		c.createMap("orders")
		a.do("orders", kv.Op{Kind: kv.OpPut, Key: "k", Value: "v"})
		_, saved := a.save("orders")
		require.Less(t, saved.Maps[0].Revision, kv.RevisionBump, "a rejected file must not raise the revision")

		a.restore(withRevision(highest), replaceDefault)
		file, _ := a.save("")
		a.restore(file, backup.Target{Map: "default", From: "orders", Replace: true})
		a.requireState("default", map[string]string{"k": "v"})

		// Older clients and manual admin requests can raise a map's revision up to the monitors' limit.
		request := fmt.Sprintf(`{"name":"high","epoch":%d,"create":true}`, kv.EpochAbove(kv.MaxRestored))
		c.mustAdmin(http.MethodPost, wire.PathRestore, request)
		c.dropMap("high")
		c.createMap("high")
		_, saved = a.save("high")
		require.Greater(t, saved.Maps[0].Revision, kv.MaxRestored)
	})
}

func TestRestore_FailureChangesNothing(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		a := c.backupClient()
		a.fill("default", "a")
		file, _ := a.save("")
		one, _ := a.save("default")
		want, revision := a.fill("default", "b"), a.lib.Revision()
		a.rejects(file, backup.Target{}, "map is not empty: add --replace")
		a.rejects(one, backup.Target{}, "add --map default")
		a.rejects(file, backup.Target{Map: "default"}, "map default already exists")
		a.rejects(file, backup.Target{Map: "new", From: "other"}, "the backup contains no map other")
		for _, to := range []backup.Target{{Map: "new"}, replaceDefault} {
			a.rejects(file[:len(file)-1], to, "truncated")
			a.rejects(bytes.Replace(file, []byte("aaaaaaaaaaaaaaaa"), []byte("b"), 1), to, "checksum mismatch")
			ctx, interrupt := context.WithCancel(t.Context())
			a.halfway("checking", to.Map, interrupt)
			_, err := a.Restore(ctx, bytes.NewReader(file), to)
			require.ErrorContains(t, err, "nothing was restored")
			a.halfway("restoring", to.Map, c.fillDisks)
			a.rejects(file, to, "full")
			c.emptyDisks()
			c.waitMaps("all replicas", fullyReplicated)
			time.Sleep(3 * time.Second) // let the nodes detect the free space
		}
		a.requireState("default", want)
		require.Equal(t, revision, a.lib.Revision())
		require.Equal(t, []string{"default"}, slices.Collect(maps.Keys(c.allMaps())))
	})
}

func TestRestore_SurvivesLostMonitorResponse(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(_ *testing.T, c *cluster) {
		a := c.backupClient()
		want := a.fill("default", "a")
		file, _ := a.save("")
		request, begun := a.Request, 0
		a.Request = func(ctx context.Context, method, path string, message, response any) error {
			err := request(ctx, method, path, message, response)
			if method == http.MethodPost {
				begun++
				if begun%2 == 1 {
					return problem.Errorf(problem.OutcomeUnknown, "the connection broke")
				}
			}
			return err
		}
		a.requireState(a.restore(file, replaceDefault).RetainedMap, want)
		a.requireState("default", want)
	})
}

// killedService simulates a client that is killed after a number of admin requests and writes.
type killedService struct {
	kv.Service
	left *int
}

var errKilled = errors.New("killed")

func (s killedService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	*s.left--
	if *s.left < 0 {
		return nil, errKilled
	}
	return s.Service.Txn(ctx, t)
}

func (b *backupClient) killedAfter(left int) backup.Cluster {
	c := b.Cluster
	c.Primary = func(id protocol.MapID) (kv.Service, func()) {
		s, end := b.Primary(id)
		return killedService{s, &left}, end
	}
	c.Request = func(ctx context.Context, method, path string, message, response any) error {
		left--
		if left < 0 {
			return errKilled
		}
		return b.Request(ctx, method, path, message, response)
	}
	return c
}

func TestRestore_CanBeRetriedAfterKill(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		a := c.backupClient()
		a.do("default", kv.Op{Kind: kv.OpPut, Key: "k", Value: "saved"})
		file, _ := a.save("")
		for steps := 0; ; steps++ {
			a.do("default", kv.Op{Kind: kv.OpPut, Key: "k", Value: "former"})
			_, err := a.killedAfter(steps).Restore(t.Context(), bytes.NewReader(file), replaceDefault)
			if err == nil {
				require.Greater(t, steps, 8)
				return
			}
			require.ErrorIs(t, err, errKilled)
			if c.read("default", "k") == "former" {
				require.ErrorContains(t, err, "nothing was restored")
				a.restore(file, replaceDefault)
			} else {
				a.rejects(file, replaceDefault, "Its previous keys are now in map default-old-")
			}
			require.Equal(t, "saved", c.read("default", "k"))
			require.Equal(t, "former", c.read("default-old-1", "k"))
			for name, m := range c.allMaps() {
				require.False(t, m.Hidden)
				if name != "default" {
					c.dropMap(name)
				}
			}
		}
	})
}
