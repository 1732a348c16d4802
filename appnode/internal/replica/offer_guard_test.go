package replica

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func (m *member) offersDeclined() protocol.OffersDeclined { return m.replica.Status().OffersDeclined }

// restartPair stops both members cleanly, and starts them again with a as the primary.
func restartPair(f *fixture, a, b *member) {
	a.stop()
	b.stop()
	a.start()
	b.start()
	f.registry.promote("a")
	f.registry.waitInSync("a", "b")
}

// requireDeclinesUntil checks a primary just before, at and just after the end that it reports, which it returns.
func requireDeclinesUntil(t *testing.T, primary *member, reason protocol.DeclineReason) time.Time {
	t.Helper()
	declined := primary.offersDeclined()
	require.Equal(t, reason, declined.Reason)

	until := time.UnixMilli(declined.UntilUnixMS)
	time.Sleep(time.Until(until) - time.Nanosecond)
	require.Equal(t, declined, primary.offersDeclined())

	for range 2 {
		time.Sleep(time.Millisecond)
		require.Zero(t, primary.offersDeclined())
	}
	return until
}

func TestOfferGuard_AcceptsAfterPlannedChanges(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		require.Zero(t, a.offersDeclined(), "new cluster")
		require.Zero(t, testing.AllocsPerRun(100, func() { a.replica.primary.acceptsOffers() }))

		f.registry.promote("b")
		f.registry.waitInSync("a", "b")
		require.Zero(t, b.offersDeclined(), "switchover")

		restartPair(f, a, b)
		require.Zero(t, a.offersDeclined(), "clean restart")
	})
}

func TestOfferGuard_FollowsSetting(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		settings := protocol.DefaultSettings()
		settings.OffersDisabled = true
		a.replica.SetSettings(settings)
		require.Equal(t, protocol.OffersDeclined{Reason: protocol.DeclineDisabled}, a.offersDeclined())

		a.replica.SetSettings(protocol.DefaultSettings())
		require.Zero(t, a.offersDeclined())
	})
}

func TestOfferGuard_AcceptsAfterLosingStandby(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		leaving := f.registry.config().Clone()
		leaving.Leaving = []protocol.UUID{b.dir.UUID()}
		require.False(t, hasSuccessor(leaving))

		time.Sleep(takeoverGuard)
		b.crash()
		f.registry.waitInSync("a")
		require.Zero(t, a.offersDeclined())
	})
}

func TestOfferGuard_DeclinesAfterTakingOverAlone(t *testing.T) {
	takeOver := func(f *fixture, a *member) (promotedAt time.Time) {
		a.crash()
		promotedAt = time.Now()
		f.registry.promote("b")
		f.registry.waitInSync("b")
		return promotedAt
	}

	t.Run("partner stays down", func(t *testing.T) {
		withPair(t, func(t *testing.T, f *fixture, a, b *member) {
			promotedAt := takeOver(f, a)
			until := requireDeclinesUntil(t, b, protocol.DeclineNoStandby)
			require.WithinDuration(t, promotedAt.Add(15*time.Second), until, 100*time.Millisecond)
		})
	})

	t.Run("partner returns", func(t *testing.T) {
		withPair(t, func(t *testing.T, f *fixture, a, b *member) {
			promotedAt := takeOver(f, a)
			a.start()
			f.registry.waitInSync("a", "b")
			require.Less(t, time.Since(promotedAt), takeoverGuard)
			require.Zero(t, b.offersDeclined())
		})
	})
}

// A node that crashed as a standby, and so caused no failover, declines too.
func TestOfferGuard_DeclinesForTenMinutesAfterOwnCrash(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		b.crashedAt = time.Now()
		b.start()
		time.Sleep(time.Minute)
		f.registry.waitInSync("a", "b")
		require.Zero(t, a.offersDeclined())

		f.registry.promote("b")
		f.registry.waitInSync("a", "b")
		until := requireDeclinesUntil(t, b, protocol.DeclineRecentCrash)
		require.WithinDuration(t, b.crashedAt.Add(10*time.Minute), until, time.Millisecond)
	})
}

func TestSuspensionAfterCrash_BoundsItsTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		now := time.Now()
		require.False(t, suspensionAfterCrash(time.Time{}, now).isActive())
		require.False(t, suspensionAfterCrash(now.Add(-crashCooldown), now).isActive())
		require.Equal(t, crashCooldown, time.Until(suspensionAfterCrash(now.Add(time.Hour), now).until))
	})
}
