package consensus

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/witness"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const bucketURL = "https://store/votes"

// memoryBucket is a [BucketClient] backed by memory. Each request takes 100 ms, and an object's ETag is its content.
type memoryBucket struct {
	mu          sync.Mutex // guards the fields below
	objects     map[string]string
	unavailable bool
	flaw        string
	writes      int
}

// locked calls fn with the mutex held.
func (m *memoryBucket) locked(fn func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	fn()
}

// writeCount returns the number of accepted writes.
func (m *memoryBucket) writeCount() (n int) {
	m.locked(func() { n = m.writes })
	return n
}

// request simulates a round trip and calls fn at its midpoint.
func (m *memoryBucket) request(ctx context.Context, fn func()) error {
	if err := wake.Sleep(ctx, 50*time.Millisecond); err != nil {
		return err
	}
	var unavailable bool
	m.locked(func() {
		unavailable = m.unavailable
		if !unavailable {
			fn()
		}
	})
	if unavailable {
		<-ctx.Done()
		return errors.New("no response")
	}
	return wake.Sleep(ctx, 50*time.Millisecond)
}

func (m *memoryBucket) Read(ctx context.Context, url string) (data []byte, etag string, err error) {
	err = m.request(ctx, func() { etag = m.objects[url] })
	return []byte(etag), etag, err
}

func (m *memoryBucket) Write(ctx context.Context, url, etag string, data []byte) (written bool, err error) {
	err = m.request(ctx, func() {
		written = m.objects[url] == etag
		if written {
			m.objects[url], m.writes = string(data), m.writes+1
		}
	})
	return written, err
}

func (m *memoryBucket) Test(ctx context.Context, _ string) (flaw string, err error) {
	err = m.request(ctx, func() { flaw = m.flaw })
	return flaw, err
}

// inSyncNames returns the names of the monitors that p's witness lists as in sync.
func (f *fixture) inSyncNames(p *process) (names []string) {
	w := p.Store.witness()
	f.bucket.locked(func() {
		for _, id := range decodeObject([]byte(f.bucket.objects[objectURL(w.Address, w.ID)])).InSync {
			name, _, _ := strings.Cut(id, "-")
			names = append(names, name)
		}
	})
	return names
}

// startWithWitness starts m1 or m2 with a witness in --peers.
func (f *fixture) startWithWitness(name string) *process {
	p := f.openWith(name, name, []Peer{{"m1", "m1:80"}, {"m2", "m2:80"}, {"a-vote", bucketURL}})
	f.run(p)
	return p
}

// startPairWithWitness starts m1 and m2 with a witness. On return, m1 is the leader and the witness lists both.
func startPairWithWitness(f *fixture) (m1, m2 *process) {
	m1, m2 = f.startWithWitness("m1"), f.startWithWitness("m2")
	time.Sleep(2*roundInterval + roundInterval/2)
	require.True(f.t, m1.Store.IsLeader())
	require.Equal(f.t, []string{"m1", "m2"}, f.inSyncNames(m1))
	return m1, m2
}

// powerOff stops a monitor without its peer being notified.
func (f *fixture) powerOff(host string) {
	f.net.CutBoth("m1", "m2")
	f.stop(host)
}

func (f *fixture) requireCommits(p *process, n int) {
	f.t.Helper()
	_, err := p.Store.Apply(f.t.Context(), eventCommand(n))
	require.NoError(f.t, err)
}

func witnessFaults(p *process) (out []string) {
	for _, v := range p.Statuses("") {
		out = append(out, v.WitnessFault)
	}
	return out
}

func TestWitness_ToleratesLossOfEitherMonitor(t *testing.T) {
	for _, names := range [][2]string{{"m1", "m2"}, {"m2", "m1"}} {
		withFixture(t, func(t *testing.T, f *fixture) {
			m1, m2 := startPairWithWitness(f)
			require.Equal(t, []string{"", "", "", ""}, append(witnessFaults(m1), witnessFaults(m2)...))
			lost, survivor, writes := names[0], f.running[names[1]], f.bucket.writeCount()
			f.powerOff(lost)
			time.Sleep(1500 * time.Millisecond)
			require.True(t, survivor.Store.IsLeader())
			require.Equal(t, names[1:], f.inSyncNames(survivor))

			f.bucket.locked(func() { f.bucket.unavailable = true })
			time.Sleep(2 * witness.ReadInterval)
			f.requireCommits(survivor, 0)
			require.Equal(t, writes+1, f.bucket.writeCount(), "the loss costs one write, and later changes need no bucket")

			f.bucket.locked(func() { f.bucket.unavailable = false })
			f.net.HealAll()
			restarted := f.startWithWitness(lost)
			time.Sleep(200 * time.Millisecond)
			require.ErrorContains(t, restarted.CheckListedByWitness(), "bucket does not list")
			time.Sleep(15 * time.Second)
			require.Equal(t, []string{"m1", "m2"}, f.inSyncNames(survivor))
			require.NoError(t, restarted.CheckListedByWitness())
			require.Equal(t, []string{"", "", "", ""}, append(witnessFaults(survivor), witnessFaults(restarted)...))
		})
	}
}

func TestWitness_RejectsStaleMonitor(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, _ := startPairWithWitness(f)
		f.powerOff("m2")
		f.requireCommits(m1, 0)
		f.stop("m1")
		m2 := f.startWithWitness("m2")
		time.Sleep(10 * time.Second)
		require.False(t, m2.Store.IsLeader())
		require.EqualError(t, m2.CheckCanCommit(""),
			"monitor m1 is unreachable, and the bucket does not list monitor m2 as in sync, so it may be missing changes")

		f.wipe("m1")
		f.net.HealAll()
		f.startWithWitness("m1")
		time.Sleep(time.Second)
		require.ErrorContains(t, m2.checkQuorumHasLogs(), "understudy cluster recover")
	})
}

func TestWitness_NotAcquiredByStoppingMonitor(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		_, m2 := startPairWithWitness(f)
		m2.stop()
		f.powerOff("m1")
		time.Sleep(5 * time.Second)
		require.Equal(t, []string{"m1", "m2"}, f.inSyncNames(m2))
	})
}

func TestWitness_NotAcquiredDuringTransfer(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, m2 := startPairWithWitness(f)
		f.transferLeadership(m1, "")
		for range 20 {
			time.Sleep(50 * time.Millisecond)
			require.Equal(t, []string{"m1", "m2"}, f.inSyncNames(m1))
		}
		require.True(t, m2.Store.IsLeader())
	})
}

func TestWitness_AcquiredByPeerOfStalledMonitor(t *testing.T) {
	for _, names := range [][2]string{{"m1", "m2"}, {"m2", "m1"}} {
		withFixture(t, func(t *testing.T, f *fixture) {
			m1, _ := startPairWithWitness(f)
			defer f.stallLog(names[0])()
			_, _ = m1.Store.Apply(t.Context(), eventCommand(0)) // Fails if m1 is the stalled monitor.
			time.Sleep(2 * time.Second)
			f.requireCommits(f.running[names[1]], 1)
			require.Equal(t, names[1:], f.inSyncNames(m1))
		})
	}
}

func TestWitness_HolderStaysLeaderDuringStall(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, _ := startPairWithWitness(f)
		repair := f.stallLog("m2")
		f.requireCommits(m1, 0)
		f.bucket.locked(func() { f.bucket.unavailable = true })
		time.Sleep(witness.ReadInterval + 2*witness.Timeout)
		repair()
		m1.stall(5 * time.Second)
		time.Sleep(3 * time.Second)
		require.True(t, m1.Store.IsLeader())
		time.Sleep(3 * time.Second)
	})
}

func TestWitness_RequiresConformingStore(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.bucket.flaw = "not atomic"
		m1, m2 := f.startWithWitness("m1"), f.startWithWitness("m2")
		time.Sleep(10 * time.Second)
		f.requireCommits(m1, 0)
		require.Zero(t, f.bucket.writeCount())
		require.Equal(t, "bucket test did not pass on monitor m1 (not atomic)", witnessFaults(m2)[0])
		require.True(t, m2.Statuses("")[0].BucketUnsafe)
		f.bucket.locked(func() { f.bucket.flaw = "" })
		time.Sleep(maxTestDelay)
		require.Equal(t, []string{"", ""}, witnessFaults(m2))
	})
}

func TestAddWitness_RequiresExactlyTwoMonitors(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, m2, _ := startThree(f)
		add := func(name, address string) error {
			return m1.Add(t.Context(), wire.MonitorRequest{Name: name, Address: address})
		}
		require.ErrorContains(t, add("vote", bucketURL), "exactly two monitors, but there are 3")
		require.NoError(t, m1.Remove(t.Context(), "m3"))
		require.ErrorContains(t, add("m2", bucketURL), "give the bucket a different name")
		require.ErrorContains(t, add("vote", "https://store"), "is not a valid bucket URL")
		f.bucket.locked(func() { f.bucket.flaw = "not atomic" })
		require.ErrorContains(t, add("vote", bucketURL), "bucket test failed on monitor m1: not atomic")
		require.Nil(t, m1.Store.witness())

		f.bucket.locked(func() { f.bucket.flaw = "" })
		for range 2 { // The request is idempotent.
			require.NoError(t, add("vote", bucketURL))
			require.Equal(t, []string{"m1", "m2"}, f.inSyncNames(m1))
		}
		require.Equal(t, witness.Timeout, m2.Store.raft.ReloadableConfig().ElectionTimeout)
		require.ErrorContains(t, add("other", bucketURL), "only one is allowed")
		require.ErrorContains(t, add("m3", "m3:80"), "m3 would be the third")
		for _, name := range []string{"m1", "m2"} {
			require.ErrorContains(t, m1.Remove(t.Context(), name), name+" is still running")
		}

		require.NoError(t, m1.Remove(t.Context(), "vote"))
		time.Sleep(roundInterval)
		require.Equal(t, electionTimeout, m2.Store.raft.ReloadableConfig().ElectionTimeout)
		require.NoError(t, m1.Remove(t.Context(), "m2"))
		require.ErrorContains(t, add("vote", bucketURL), "exactly two monitors, but there is only one")
	})
}

func TestWitness_AllowsReplacingDeadMonitor(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, _ := startPairWithWitness(f)
		f.powerOff("m2")
		time.Sleep(time.Second)
		require.ErrorContains(t, m1.Remove(t.Context(), "a-vote"), "understudy monitor remove m2")
		require.NoError(t, m1.Remove(t.Context(), "m2"))

		f.bucket.locked(func() { clear(f.bucket.objects) })
		time.Sleep(2 * witness.ReadInterval)
		f.stop("m1")
		m1 = f.startWithWitness("m1")
		time.Sleep(5 * time.Second)
		require.True(t, m1.Store.IsLeader(), "the remaining monitor must recreate the deleted object")

		m3 := f.start("m3", "m1", "m3")
		require.NoError(t, m1.Add(t.Context(), wire.MonitorRequest{Name: "m3", Address: "m3:80"}))
		time.Sleep(3 * time.Second)
		require.Equal(t, []string{"m1", "m3"}, f.inSyncNames(m1))
		f.stop("m1")
		time.Sleep(2 * time.Second)
		f.requireCommits(m3, 0)
	})
}

func TestDecodeObject_TreatsInvalidAsEmpty(t *testing.T) {
	withID := func(n int) string { return fmt.Sprintf(`{"in_sync":["%s"]}`, strings.Repeat("x", n)) }
	require.Len(t, decodeObject([]byte(withID(protocol.MaxAddress))).InSync, 1)
	for _, text := range []string{"", "<html>", `{"in_sync":["a"],"index":-1}`, `{"in_sync":["a","b","c"]}`, withID(protocol.MaxAddress + 1)} {
		require.Zero(t, decodeObject([]byte(text)), text)
	}
}
