package api

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	lockrun "understudy.example/client/operations/lock"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// locker runs "understudy lock" on a dedicated host.
type locker struct {
	*framework.Process
	code    int // set before the process exits
	notices chan string
}

func startLocker(c *framework.Cluster, host string, p *fakeCommands, o lockrun.Options) *locker {
	return startLockerInMap(c, protocol.DefaultMapName, host, p, o)
}

func startLockerInMap(c *framework.Cluster, mapName, host string, p *fakeCommands, o lockrun.Options) *locker {
	return startLockerAs(c, understudy.Options{SecretFile: c.Encryption(host).SecretFile}, mapName, host, p, o)
}

func startLockerAs(c *framework.Cluster, creds understudy.Options, mapName, host string, p *fakeCommands, o lockrun.Options) *locker {
	creds.Monitors, creds.Dial, creds.RequestTimeout = c.Monitors.Addresses(), c.Net.Host(host).Dial, 5*time.Second
	lib, err := understudy.Open(creds)
	require.NoError(c.T, err)
	l := &locker{notices: make(chan string, 2)}
	o.Name, o.Holder, o.Start, o.Notify = "job", host, p.start, func(notice string) { l.notices <- notice }
	if o.TTL == 0 {
		o.TTL = lockrun.DefaultTTL
	}
	l.Process = framework.StartProcess(func(ctx context.Context) (err error) {
		defer lib.Close()
		o.Client, err = lib.Map(ctx, mapName)
		if err != nil {
			return err
		}
		l.code, err = lockrun.Run(ctx, o)
		return err
	})
	return l
}

func (l *locker) wait() error {
	<-l.Done
	return l.Err
}

func waitRuns(c *framework.Cluster, p *fakeCommands, n int) []runRecord {
	c.Eventually(fmt.Sprint("run ", n, " starts"), func() bool { return len(p.records()) >= n })
	return p.records()
}

// The users have permissions on only one map. A failover affects neither the holder nor the queue.
func TestLockCommand_RunsInQueueOrder(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("jobs")
		jobs := c.AllMaps()["jobs"]
		login := func(name string, perm protocol.Permission) understudy.Options {
			user := c.Admin.AddUser(wire.UserRequest{Name: name, Permission: perm, Map: "jobs"})
			return understudy.Options{User: name, Password: user.Password, CAFile: c.CAFile()}
		}
		o, p, ann := lockrun.Options{TTL: lockrun.MinTTL}, fixedCommands(6*time.Second, 7), login("ann", "write")
		require.Equal(t, problem.Forbidden, problem.CodeOf(startLockerAs(c, login("bob", "read"), "jobs", "bob", p, o).wait()))
		first := startLockerAs(c, ann, "jobs", "a", p, o)
		waitRuns(c, p, 1)
		second := startLockerAs(c, ann, "jobs", "b", p, o)
		require.Contains(t, <-second.notices, `"a" is ahead`)
		leaving := startLockerAs(c, ann, "jobs", "c", p, o)
		require.Contains(t, <-leaving.notices, `"b" is ahead`)
		third := startLockerAs(c, ann, "jobs", "d", p, o)
		require.Contains(t, <-third.notices, `"c" is ahead`)
		require.ErrorContains(t, leaving.Stop(), "interrupted")
		require.NoError(t, startLocker(c, "e", fixedCommands(0, 0), lockrun.Options{NoWait: true}).wait(), "locks are scoped to a map")
		first.Cancel() // its command keeps running
		c.Nodes.PowerOff(jobs.Primary)
		for i, l := range []*locker{first, second, third} {
			require.NoError(t, l.wait())
			require.Equal(t, 7, l.code)
			require.Equal(t, p.records()[i].exitedAt, p.records()[i].startedAt.Add(6*time.Second))
			require.Less(t, time.Since(p.records()[i].exitedAt), 100*time.Millisecond)
		}
		all := p.records()
		require.False(t, p.hasOverlap())
		require.Less(t, all[2].startedAt.Sub(all[1].exitedAt), 100*time.Millisecond)
		require.Regexp(t, `^job/[0-9a-f]+$`, all[0].env["LOCK_KEY"])
	})
}

func TestLockCommand_PartitionedHolderExitsFirst(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, fault := range map[string]func(*framework.Cluster){
		"cut": func(c *framework.Cluster) { c.Network.PartitionFromCluster("a") },
		// Renewals succeed, but the responses are so late that measuring the TTL from their arrival would keep the
		// command running.
		"late responses": func(c *framework.Cluster) {
			for _, from := range c.Network.Hosts() {
				c.Net.SetLink(from, "a", memnet.Link{Delay: 4 * time.Second})
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				p := fixedCommands(20*time.Second, 0)
				first := startLocker(c, "a", p, lockrun.Options{})
				start := waitRuns(c, p, 1)[0].startedAt
				second := startLocker(c, "b", p, lockrun.Options{})
				time.Sleep(time.Until(start.Add(2 * time.Second))) // half a second after the first renewal
				fault(c)
				require.ErrorContains(t, first.wait(), `the lock "job" was lost; the command exited with code 137`)
				require.NoError(t, second.wait())
				lost := p.records()[0]
				require.WithinDuration(t, start.Add(1500*time.Millisecond+7500*time.Millisecond), lost.terminatedAt, 100*time.Millisecond)
				require.WithinDuration(t, start.Add(1500*time.Millisecond+13*time.Second), lost.exitedAt, 100*time.Millisecond)
				require.False(t, p.hasOverlap())
			})
		})
	}
}

func TestLockCommand_StopsIfLockIsLost(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		lib, p := c.Clients.Library(), fixedCommands(time.Hour, 0)
		defer lib.Close()
		holder := startLocker(c, "a", p, lockrun.Options{TTL: lockrun.MaxTTL})
		key := waitRuns(c, p, 1)[0].env["LOCK_KEY"]
		waiter := startLocker(c, "b", p, lockrun.Options{TTL: lockrun.MinTTL})
		<-waiter.notices
		c.Network.PartitionFromCluster("b")
		require.ErrorContains(t, waiter.wait(), "the command was not started")
		require.NoError(t, lib.Delete(t.Context(), key))
		deleted := time.Now()
		require.ErrorContains(t, holder.wait(), "its key or map was deleted")
		require.Less(t, p.records()[0].exitedAt.Sub(deleted), 1600*time.Millisecond)

		_, err := lib.Put(t.Context(), "job/data", nil)
		require.NoError(t, err)
		require.ErrorContains(t, startLocker(c, "c", p, lockrun.Options{NoWait: true}).wait(), `key "job/data" has no lease`)
		require.Len(t, p.records(), 1)
	})
}

// The locks of a recreated map are available immediately, so the holder must stop.
func TestLockCommand_StopsIfMapIsDeleted(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		for _, viaMonitor := range []bool{true, false} { // notified by a monitor or by a node
			c.Admin.CreateMap("jobs")
			o, p := lockrun.Options{}, fixedCommands(time.Hour, 0)
			holder := startLockerInMap(c, "jobs", "a", p, o)
			waitRuns(c, p, 1)
			waiter := startLockerInMap(c, "jobs", "b", p, o)
			<-waiter.notices
			if !viaMonitor {
				c.Net.CutBoth("a", framework.MonitorName)
			}
			c.Admin.DeleteMap("jobs")
			dropped := time.Now()
			for _, l := range []*locker{holder, waiter} {
				require.Regexp(t, "was (deleted|dropped)$", l.wait())
				require.Less(t, time.Since(dropped), 1600*time.Millisecond)
				require.Empty(t, l.notices)
			}
		}
	})
}

// The slow contender's renewals succeed, so its lease would keep it at the head of the queue forever.
func TestLockCommand_SlowContenderLeavesQueue(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		p := fixedCommands(2*time.Second, 0)
		startLocker(c, "a", p, lockrun.Options{})
		waitRuns(c, p, 1)
		slow := startLocker(c, "b", p, lockrun.Options{TTL: lockrun.MinTTL})
		defer slow.Cancel()
		<-slow.notices
		for _, host := range c.Network.Hosts() {
			c.Network.SetLink("b", host, memnet.Link{Delay: 450 * time.Millisecond})
		}
		next := startLocker(c, "c", p, lockrun.Options{})
		defer next.Cancel()
		time.Sleep(12 * time.Second)
		require.Len(t, p.records(), 2)
		require.ErrorContains(t, slow.wait(), "responses are too slow for a TTL of 5s")
		require.NoError(t, next.wait())
	})
}

// Two machines start the same job at slightly different times.
func TestLockCommand_HoldOutlastsCommandAndMachine(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		cron := lockrun.Options{NoWait: true, Hold: 12 * time.Second, TTL: lockrun.MinTTL}
		for _, lost := range []bool{false, true} {
			p := fixedCommands(time.Second, 0)
			first := startLocker(c, "a", p, cron)
			start := waitRuns(c, p, 1)[0].startedAt
			require.Equal(t, problem.PreconditionFailed, problem.CodeOf(startLocker(c, "b", p, cron).wait()))
			if lost {
				c.Network.PartitionFromCluster("a")
			}
			require.NoError(t, first.wait())
			require.Less(t, time.Since(start), 4*time.Second, "the command should return before --hold elapses")
			time.Sleep(time.Until(start.Add(cron.Hold - 200*time.Millisecond)))
			require.ErrorContains(t, startLocker(c, "b", p, cron).wait(), `"a, with --hold 12s" is ahead`)
			require.NoError(t, startLocker(c, "b", p, lockrun.Options{}).wait())
			require.WithinRange(t, p.records()[1].startedAt, start.Add(cron.Hold), start.Add(cron.Hold+3*time.Second))
		}
	})
}

// The command is skipped only if another contender holds the lock.
func TestLockCommand_SkipAndWait(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		p := fixedCommands(3*time.Second, 7)
		holder := startLocker(c, "a", p, lockrun.Options{Skip: true})
		waitRuns(c, p, 1)
		for _, o := range []lockrun.Options{{Skip: true}, {Skip: true, Wait: time.Second}} {
			start := time.Now()
			skipped := startLocker(c, "b", p, o)
			require.NoError(t, skipped.wait())
			require.Zero(t, skipped.code)
			require.Empty(t, skipped.notices)
			require.WithinDuration(t, start.Add(o.Wait), time.Now(), 100*time.Millisecond)
		}
		err := startLocker(c, "b", p, lockrun.Options{Wait: time.Second}).wait()
		require.Equal(t, problem.ExitRejected, problem.CodeOf(err).Meaning().Exit)
		require.ErrorContains(t, err, `the command was not started: lock "job" is still held after 1s: "a" is ahead`)
		require.Len(t, p.records(), 1)

		next := startLocker(c, "b", p, lockrun.Options{Skip: true, Wait: time.Minute})
		c.Network.PartitionFromCluster("c")
		err = startLocker(c, "c", p, lockrun.Options{Skip: true}).wait()
		require.Equal(t, problem.ExitUnavailable, problem.CodeOf(err).Meaning().Exit)
		for _, l := range []*locker{holder, next} {
			require.NoError(t, l.wait())
			require.Equal(t, 7, l.code)
		}
	})
}

// Contenders come and go while nodes fail and the contenders themselves are partitioned.
func TestLockCommand_RunsNeverOverlap(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 0, func(t *testing.T, seed uint64, o framework.Options) {
		framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
			rng, times := rand.New(rand.NewPCG(seed, 6)), rand.New(rand.NewPCG(seed, 7))
			p := &fakeCommands{behavior: func(map[string]string) (time.Duration, int) {
				return time.Duration(times.Int64N(int64(9 * time.Second))), 0
			}}
			var all []*locker
			for round := range 4 {
				for i := range 2 {
					all = append(all, startLocker(c, fmt.Sprint("h", 2*round+i), p, lockrun.Options{TTL: lockrun.MinTTL}))
				}
				time.Sleep(time.Duration(rng.Int64N(int64(2 * time.Second))))
				c.Network.PartitionFromCluster(fmt.Sprint("h", rng.IntN(len(all))))
				c.InjectRandomFault(rng)
				time.Sleep(time.Duration(rng.Int64N(int64(9 * time.Second))))
				c.Network.Heal()
				c.WaitReplicas()
			}
			for _, l := range all {
				<-l.Done
			}
			require.False(t, p.hasOverlap())
			require.Greater(t, len(p.records()), 1)
			last := uint64(kv.Empty)
			for _, r := range p.records() {
				revision, err := strconv.ParseUint(r.env["LOCK_REVISION"], 10, 64)
				require.NoError(t, err)
				require.Greater(t, revision, last)
				last = revision
			}
		})
	})
}
