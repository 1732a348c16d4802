package consensus

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/witness"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// This file tests rare interleavings in a cluster with a witness.

// faultyPath injects faults between one monitor and the object store.
type faultyPath struct {
	BucketClient
	blockReads     atomic.Bool
	failOverwrites atomic.Bool // fail writes unless they create the object
	isReadOnly     atomic.Bool // fail all writes and conformance tests
}

func (p *faultyPath) Read(ctx context.Context, url string) (data []byte, etag string, err error) {
	for p.blockReads.Load() {
		if err := wake.Sleep(ctx, 10*time.Millisecond); err != nil {
			return nil, "", err
		}
	}
	return p.BucketClient.Read(ctx, url)
}

func (p *faultyPath) Write(ctx context.Context, url, etag string, data []byte) (written bool, err error) {
	if p.isReadOnly.Load() || (etag != "" && p.failOverwrites.Load()) {
		return false, errors.New("the store returned 503")
	}
	return p.BucketClient.Write(ctx, url, etag, data)
}

func (p *faultyPath) Test(ctx context.Context, url string) (flaw string, err error) {
	if p.isReadOnly.Load() {
		return "", errors.New("access denied")
	}
	return p.BucketClient.Test(ctx, url)
}

// startPairWithPaths is like startPairWithWitness, but gives each monitor its own faultyPath.
func startPairWithPaths(f *fixture) (m1, m2 *process, paths map[string]*faultyPath) {
	paths = map[string]*faultyPath{}
	for _, name := range []string{"m1", "m2"} {
		p := f.openWith(name, name, []Peer{{"m1", "m1:80"}, {"m2", "m2:80"}, {"a-vote", bucketURL}})
		paths[name] = &faultyPath{BucketClient: f.bucket}
		p.Bucket = paths[name]
		f.run(p)
	}
	time.Sleep(2*roundInterval + roundInterval/2)
	require.True(f.t, f.running["m1"].Store.IsLeader())
	require.Equal(f.t, []string{"m1", "m2"}, f.inSyncNames(f.running["m1"]))
	return f.running["m1"], f.running["m2"], paths
}

// eventually reports whether condition becomes true within limit.
func eventually(limit time.Duration, condition func() bool) bool {
	for start := time.Now(); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Since(start) >= limit {
			return false
		}
	}
	return true
}

func TestWitness_IsReleasedOnceBucketIsAvailable(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.bucket.unavailable = true
		m1, _ := f.startWithWitness("m1"), f.startWithWitness("m2")
		time.Sleep(5 * time.Second)
		f.bucket.locked(func() { f.bucket.unavailable = false })
		require.True(t, eventually(10*time.Second, func() bool { return len(f.inSyncNames(m1)) == 2 }))
	})
}

func TestWitness_NotReacquiredByUncommittedRemoval(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, m2, paths := startPairWithPaths(f)
		// The removal has passed its checks, but the witness is released before the entry is written.
		paths["m1"].blockReads.Store(true)
		f.net.CutBoth("m1", "m2")
		m1.Store.raft.RemoveServer(raft.ServerID(m2.Store.id()), 0, 0)
		require.True(t, eventually(5*time.Second, m2.Store.IsLeader))
		f.requireCommits(m2, 0)
		paths["m1"].blockReads.Store(false)
		time.Sleep(6 * time.Second)
		require.False(t, m1.Store.IsLeader(), "it lacks a committed entry")
		require.Equal(t, []string{"m2"}, f.inSyncNames(m2))
	})
}

func TestWitness_HeldWhileReplacingDeletedObject(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, _, paths := startPairWithPaths(f)
		f.powerOff("m2")
		time.Sleep(time.Second)
		require.NoError(t, m1.Remove(t.Context(), "m2"))
		paths["m1"].failOverwrites.Store(true)
		f.bucket.locked(func() { clear(f.bucket.objects) })
		time.Sleep(witness.ReadInterval + time.Second)
		f.requireCommits(m1, 0)
		paths["m1"].failOverwrites.Store(false)
		require.True(t, eventually(5*time.Second, func() bool { return len(f.inSyncNames(m1)) == 1 }))
	})
}

func TestWitness_TransferElectsOneLeaderPerTerm(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, m2, paths := startPairWithPaths(f)
		// m1 transfers leadership and restarts. Both then campaign in the next term, and m1 acquires the witness first.
		repair := f.stallLog("m2")
		defer repair()
		id, address := raft.ServerID(m2.Store.id()), m2.Store.transport.LocalAddr()
		req := raft.TimeoutNowRequest{ProtocolVersion: raft.ProtocolVersionMax}
		require.NoError(t, m1.Store.transport.TimeoutNow(id, address, &req, new(raft.TimeoutNowResponse)))
		f.powerOff("m1")
		m1 = f.startWithWitness("m1")
		require.True(t, eventually(10*time.Second, m1.Store.IsLeader))
		term := m1.Store.Term()
		paths["m2"].blockReads.Store(true)
		repair()
		require.True(t, eventually(time.Second, func() bool { return m2.Store.Term() == term }))

		// m2 receives m1's entries but is still a candidate. Its acquisition reads the object after the release.
		f.net.HealAll()
		require.True(t, eventually(10*time.Second, func() bool { return len(f.inSyncNames(m1)) == 2 }))
		paths["m2"].blockReads.Store(false)
		require.False(t, eventually(time.Second, func() bool {
			return m2.Store.raft.State() == raft.Leader && m2.Store.Term() == term
		}))
	})
}

func TestWitness_IsReleasedUnderWriteLoad(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, _ := startPairWithWitness(f)
		f.powerOff("m2")
		f.requireCommits(m1, 0)
		f.net.HealAll()
		m2 := f.startWithWitness("m2")
		// Two changes occur while each response from m2 is in flight.
		f.net.SetLink("m2", "m1", memnet.Link{Delay: 60 * time.Millisecond})
		for n := 1; len(f.inSyncNames(m1)) < 2; n++ {
			require.Less(t, n, 300, "the witness was not released within nine seconds")
			f.requireCommits(m1, n)
			time.Sleep(30 * time.Millisecond)
		}
		last := m1.Store.State().LastEventID
		f.powerOff("m1")
		require.True(t, eventually(10*time.Second, m2.Store.IsLeader))
		require.Equal(t, last, m2.Store.State().LastEventID)
	})
}

func TestWitness_LaggingPeerDelaysAtMostOneChange(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, _ := startPairWithWitness(f)
		defer f.stallLog("m2")()
		f.requireCommits(m1, 0)
		delayed := 0
		for n := range 20 {
			start := time.Now()
			f.requireCommits(m1, n)
			if time.Since(start) >= witness.PeerTimeout {
				delayed++
			}
			time.Sleep(100 * time.Millisecond)
		}
		require.LessOrEqual(t, delayed, 1)
	})
}

// The follower never writes the object, so only a probe can reveal that its key has become read-only.
func TestProbe_ReportsReadOnlyAccess(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, m2, paths := startPairWithPaths(f)
		time.Sleep(probeInterval) // The first probe succeeds.
		require.Equal(t, []string{"", ""}, witnessFaults(m1))
		paths["m2"].isReadOnly.Store(true)
		time.Sleep(probeInterval)
		require.Contains(t, witnessFaults(m1)[1], "access denied")
		require.Contains(t, witnessFaults(m2)[1], "access denied")

		paths["m2"].isReadOnly.Store(false)
		f.powerOff("m1")
		require.True(t, eventually(5*time.Second, m2.Store.IsLeader), "the warning must not block acquisition")
	})
}

// raiseWitnessIndex sets the object's entry beyond every log, as if the data directories were stale clones.
func (f *fixture) raiseWitnessIndex(p *process) {
	w := p.Store.witness()
	f.bucket.locked(func() {
		url := objectURL(w.Address, w.ID)
		f.bucket.objects[url] = strings.Replace(f.bucket.objects[url], `"index":`, `"index":1000`, 1)
	})
}

func TestWitness_ObjectAheadOfLogsBlocksElection(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, _ := startPairWithWitness(f)
		time.Sleep(witness.ReadInterval + time.Second) // Wait for the release that raises the entry.
		f.raiseWitnessIndex(m1)
		time.Sleep(witness.ReadInterval + time.Second)
		require.True(t, m1.localWitnessStatus().LogStale, "the leader does not lower the entry")
		f.powerOff("m1")
		f.stop("m2")
		m2 := f.startWithWitness("m2")
		time.Sleep(2 * time.Second)
		require.False(t, m2.Store.IsLeader())
		require.ErrorContains(t, m2.CheckCanCommit(""), "the log of monitor m2 is behind the bucket")
		require.Error(t, m2.CheckListedByWitness())
		require.True(t, m2.Statuses("")[1].LogBehindWitness)

		f.wipe("m1")
		f.net.HealAll()
		f.startWithWitness("m1")
		time.Sleep(time.Second)
		require.ErrorContains(t, m2.checkQuorumHasLogs(), "understudy cluster recover")
	})
}

// The operator follows the warning about an object that is ahead of both logs.
func TestWitness_ReAddingRestoresFailover(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, m2 := startPairWithWitness(f)
		time.Sleep(witness.ReadInterval + time.Second)
		f.raiseWitnessIndex(m1)
		old := m1.Store.witness()
		object := func() string {
			data, _, err := f.bucket.Read(t.Context(), objectURL(old.Address, old.ID))
			require.NoError(t, err)
			return string(data)
		}
		before := object()
		f.requireCommits(m1, 0)
		time.Sleep(2 * witness.ReadInterval)
		for _, fault := range append(witnessFaults(m1), witnessFaults(m2)...) {
			require.Regexp(t, "understudy monitor remove.*understudy monitor add", fault)
		}

		require.NoError(t, m1.Remove(t.Context(), old.Name))
		require.NoError(t, m1.Add(t.Context(), wire.MonitorRequest{Name: old.Name, Address: bucketURL}))
		time.Sleep(2 * roundInterval)
		require.Equal(t, []string{"", "", "", ""}, append(witnessFaults(m1), witnessFaults(m2)...))
		f.powerOff("m1")
		require.True(t, eventually(5*time.Second, m2.Store.IsLeader))
		require.Equal(t, before, object())
	})
}

func TestAddWitness_RejectsNonvoterPeer(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		m1 := f.start("m1", "m1")
		require.True(t, eventually(time.Second, m1.Store.IsLeader))
		m2 := f.open("m2", "m2", "m1", "m2")
		require.NoError(t, m1.Store.raft.AddNonvoter(raft.ServerID(m2.Store.id()), m2.Store.transport.LocalAddr(), 0, 0).Error())
		err := m1.Add(t.Context(), wire.MonitorRequest{Name: "vote", Address: bucketURL})
		require.ErrorContains(t, err, "monitor m2 is not a voter yet")
		f.requireCommits(m1, 0)
	})
}
