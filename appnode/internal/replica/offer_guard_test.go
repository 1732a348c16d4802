package replica

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// offerBar returns the bar of m, which must be the primary.
func (m *member) offerBar() offerBar {
	core := m.replica.core.lock()
	defer core.unlock()
	return m.replica.primary.current.offerBar(core)
}

// replaceCrashed promotes m in place of a primary that crashed at the given time, by the monitor's clock.
func (f *fakeRegistry) replaceCrashed(m *member, at time.Time) {
	f.apply(registry.Command{At: at, Promote: &registry.Promote{
		Version: f.config().Version, Primary: m.incarnation(), PrimaryCrashed: true,
	}})
	f.waitInSync("a", "b")
}

// restartPair stops both members cleanly, and starts them again with a as the primary.
func restartPair(f *fixture, a, b *member) {
	a.stop()
	b.stop()
	a.start()
	b.start()
	f.registry.promote("a")
	f.registry.waitInSync("a", "b")
}

// requireCooldownEnds checks the primary's bar just before, at and just after ten minutes since crashedAt.
func requireCooldownEnds(t *testing.T, primary *member, crashedAt time.Time) {
	t.Helper()
	require.Equal(t, barRecentCrash, primary.offerBar())

	time.Sleep(time.Until(crashedAt.Add(10*time.Minute - time.Nanosecond)))
	require.Equal(t, barRecentCrash, primary.offerBar())

	for range 2 {
		time.Sleep(time.Nanosecond)
		require.Equal(t, barNone, primary.offerBar())
	}
}

func TestOfferBar_AcceptsAfterPlannedChanges(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		require.Equal(t, barNone, a.offerBar(), "new cluster")
		require.Zero(t, testing.AllocsPerRun(100, func() { a.offerBar() }))

		f.registry.promote("b")
		f.registry.waitInSync("a", "b")
		require.Equal(t, barNone, b.offerBar(), "switchover")

		restartPair(f, a, b)
		require.Equal(t, barNone, a.offerBar(), "clean restart")
	})
}

func TestOfferBar_FollowsSetting(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		settings := protocol.DefaultSettings()
		settings.OffersDisabled = true
		a.replica.SetSettings(settings)
		require.Equal(t, "disabled", a.offerBar().String())

		a.replica.SetSettings(protocol.DefaultSettings())
		require.Equal(t, barNone, a.offerBar())
	})
}

func TestOfferBar_NeedsInSyncStandby(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		leaving := f.registry.config().Clone()
		leaving.Leaving = []protocol.UUID{b.dir.UUID()}
		require.False(t, hasSuccessor(leaving))

		b.stop()
		f.registry.waitInSync("a")
		require.Equal(t, "no_standby", a.offerBar().String())

		b.start()
		f.registry.waitInSync("a", "b")
		require.Equal(t, barNone, a.offerBar())
	})
}

func TestOfferBar_LastsTenMinutesAfterFailover(t *testing.T) {
	for name, test := range map[string]struct {
		monitorSkew time.Duration
		// then runs a minute after b has replaced a, and returns the primary.
		then func(f *fixture, a, b *member) *member
	}{
		"monitor's clock is behind": {-time.Hour, func(_ *fixture, _, b *member) *member { return b }},
		"switchover back": {time.Hour, func(f *fixture, a, _ *member) *member {
			f.registry.promote("a")
			f.registry.waitInSync("a", "b")
			return a
		}},
		"clean restart": {0, func(f *fixture, a, b *member) *member {
			restartPair(f, a, b)
			return a
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				crashedAt := time.Now()
				f.registry.replaceCrashed(b, crashedAt.Add(test.monitorSkew))
				require.Equal(t, "recent_crash", b.offerBar().String())

				time.Sleep(time.Minute)
				requireCooldownEnds(t, test.then(f, a, b), crashedAt)
			})
		})
	}
}

// A node that crashed as a standby, and so caused no failover, is barred too.
func TestOfferBar_LastsTenMinutesAfterOwnCrash(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		b.crashedAt = time.Now()
		b.start()
		time.Sleep(time.Minute)
		f.registry.waitInSync("a", "b")
		require.Equal(t, barNone, a.offerBar())

		f.registry.promote("b")
		f.registry.waitInSync("a", "b")
		requireCooldownEnds(t, b, b.crashedAt)
	})
}

func TestCrashCooldown_BoundsEarlierCrashes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		now := time.Now()

		var old crashCooldown
		old.observe(now.Add(-offerCooldown), now)
		old.observe(now.Add(-offerCooldown), now)
		old.observe(time.Time{}, now) // The registry was rebuilt.
		require.False(t, old.isActive())

		var future crashCooldown
		future.observe(now.Add(time.Hour), now)
		future.recall(now.Add(-time.Minute), now)
		require.Equal(t, offerCooldown, time.Until(future.until))
	})
}
