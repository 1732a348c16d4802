package replica

import (
	"bufio"
	"bytes"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/replication"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/frame"
)

// withDistantPair is like withPair, with a round trip of 1 ms and the key "k" set to "old".
func withDistantPair(t *testing.T, test func(t *testing.T, f *fixture, a, b *member)) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.net.SetLink("a", "b", memnet.Link{Delay: time.Millisecond / 2})
		f.net.SetLink("b", "a", memnet.Link{Delay: time.Millisecond / 2})
		a.write("k", "old")
		test(t, f, a, b)
	})
}

func leasedGet(key string) *kv.Txn {
	return &kv.Txn{AllowReadLease: true, Then: []kv.Op{{Kind: kv.OpRange, Key: key}}}
}

// leasedEntry reads a key that must exist, and also returns the latency.
func (m *member) leasedEntry(key string) (*kv.Entry, time.Duration) {
	start := time.Now()
	res, err := m.replica.Txn(m.fixture.t.Context(), leasedGet(key))
	require.NoError(m.fixture.t, err)
	return res.Ops[0].Entries[0], time.Since(start)
}

func TestReadLease_SavesRoundTrips(t *testing.T) {
	withDistantPair(t, func(t *testing.T, _ *fixture, a, b *member) {
		for _, m := range []*member{a, b} {
			var total time.Duration
			for range 100 {
				entry, latency := m.leasedEntry("k")
				require.Equal(t, "old", entry.Value)
				total += latency
				time.Sleep(time.Millisecond)
			}
			require.Equal(t, time.Millisecond, total, m.name)

			strict := leasedGet("k")
			strict.AllowReadLease = false
			start := time.Now()
			require.NoError(t, m.send(t.Context(), strict).err)
			require.GreaterOrEqual(t, time.Since(start), time.Millisecond)
		}

		for _, reads := range []readLeaseCounters{a.replica.opts.Metrics.primaryReads, b.replica.opts.Metrics.standbyReads} {
			requireMetric(t, 99, reads.local)
			requireMetric(t, 1, reads.roundTrip)
		}
	})
}

func TestReadLease_StandbySeesWriteWithoutCommitDelay(t *testing.T) {
	withDistantPair(t, func(t *testing.T, _ *fixture, a, b *member) {
		b.leasedEntry("k")
		a.write("k", "new")

		entry, latency := b.leasedEntry("k")
		require.Equal(t, "new", entry.Value)
		require.Equal(t, time.Millisecond/2, latency)
	})
}

// A read would rarely notice the wrong order, because the standby handles both frames before the read wakes.
func TestReadLease_GrantFollowsCommit(t *testing.T) {
	withDistantPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		var out outgoing
		core := a.replica.core.lock()
		for _, c := range a.replica.streams.conns {
			core.HandleReadLeaseRequest(c.id, replication.ReadLeaseRequest{SentAt: 1})
			c.readLeaseDue = true
			c.sentCommit = 0
			out = a.replica.streams.gather(core, c)
		}
		core.unlock()

		in := bufio.NewReader(bytes.NewReader(out.trailer))
		for _, want := range []frame.Type{frameCommit, frameReadLeaseResponse} {
			h, _, err := frame.Read(in, nil)
			require.NoError(t, err)
			require.Equal(t, want, h.Type)
		}
	})
}

func TestReadLease_DelaysFailover(t *testing.T) {
	for name, restart := range map[string]bool{"running grantor": false, "restarted grantor": true} {
		t.Run(name, func(t *testing.T) {
			withDistantPair(t, func(t *testing.T, f *fixture, a, b *member) {
				a.leasedEntry("k")
				start := time.Now()
				f.net.CutBoth("a", "b")
				f.registry.setPartitioned("a", true)
				if restart {
					b.crash()
					b.start()
				}
				f.registry.promote("b", "a")

				time.Sleep(replication.ReadLeaseDuration - time.Millisecond - time.Since(start))
				require.Error(t, b.replica.CheckServing(t.Context()))
				time.Sleep(2 * time.Millisecond)
				b.write("k", "new")
				require.Error(t, a.send(t.Context(), leasedGet("k")).err)
			})
		})
	}
}

func TestReadLease_DelaysReconnection(t *testing.T) {
	withDistantPair(t, func(t *testing.T, f *fixture, a, b *member) {
		version := f.registry.config().Version
		b.leasedEntry("k")
		start := time.Now()
		f.net.Reset("a", "b")

		a.write("k", "new")
		require.InDelta(t, replication.ReadLeaseDuration, time.Since(start), float64(time.Millisecond))
		require.Equal(t, version, f.registry.config().Version)
	})
}

func TestReadLease_QuiesceFollowsDeferredConfiguration(t *testing.T) {
	withDistantPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.leasedEntry("k")
		config := f.registry.config()
		config.Version++
		a.replica.Assign(config)

		_, err := a.replica.Quiesce(t.Context(), config.Epoch, b.incarnation().UUID)
		require.NoError(t, err)
		require.Equal(t, config.Version, a.replica.MapConfig().Version)
	})
}

func TestReadLease_StandbyRefersToPrimary(t *testing.T) {
	for name, test := range map[string]struct {
		fault   func(f *fixture)
		latency time.Duration
	}{
		"older user list": {func(f *fixture) { f.member("a").usersVersion.Add(1) }, time.Millisecond},
		"third member":    {func(f *fixture) { f.addMember("c") }, 0},
		"crash":           {func(f *fixture) { f.member("a").crash() }, time.Millisecond},
		"partition":       {func(f *fixture) { f.net.CutBoth("a", "b") }, standbyReadTimeout},
	} {
		t.Run(name, func(t *testing.T) {
			withDistantPair(t, func(t *testing.T, f *fixture, _, b *member) {
				test.fault(f)
				synctest.Wait()

				start := time.Now()
				require.Equal(t, problem.NotPrimary, b.send(t.Context(), leasedGet("k")).code())
				require.LessOrEqual(t, time.Since(start), test.latency)
			})
		})
	}
}

// The standby cannot tell whether its request or the grant was slow.
func TestReadLease_ExpiresKeysOnTime(t *testing.T) {
	const delay = 40 * time.Millisecond
	key := expiringKey("", 0)

	t.Run("slow request", func(t *testing.T) {
		withDistantPair(t, func(t *testing.T, f *fixture, a, b *member) {
			a.writeExpiring("", 1, time.Second)
			f.net.SetLink("b", "a", memnet.Link{Delay: delay})

			_, now, err := b.replica.txnState(t.Context(), leasedGet(key))
			require.NoError(t, err)
			require.LessOrEqual(t, now, a.replica.clock.now())
		})
	})
	t.Run("slow grant", func(t *testing.T) {
		withDistantPair(t, func(t *testing.T, f *fixture, a, b *member) {
			a.writeExpiring("", 1, time.Second)
			time.Sleep(time.Second - delay/2)
			f.net.SetLink("a", "b", memnet.Link{Delay: delay})
			require.Equal(t, problem.NotPrimary, b.send(t.Context(), leasedGet(key)).code())
		})
	})
}
