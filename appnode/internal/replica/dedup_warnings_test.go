package replica

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

func TestDedupWarnings_NameUserInStatus(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		ctx := userContext(t, "shop")
		a.write("first", "v")
		a.replica.opts.DedupBytes = 100 * store.MinDedupEntryCost // The writer is idle.

		for n := range 52 {
			require.NoError(t, a.send(ctx, withID(chosenKeyID(ctx, n), put("k", "v"))).err)
		}
		require.Equal(t, protocol.DedupQuota{User: "shop", Percent: 85, Keys: true}, a.replica.Status().DedupQuota)

		a.exhaustQuota(ctx, chosenKeyID)
		session := kv.ID{Session: kv.SessionID{1}, StartSeq: 1, Serial: 1, Lowest: 1}
		require.NoError(t, a.send(ctx, withID(session, put("k", "v"))).err)
		require.Equal(t, protocol.DedupQuota{User: "shop", Percent: 100, Keys: true}, a.replica.Status().DedupQuota,
			"a write without a key does not hide the warning")

		time.Sleep(store.DedupRetention + time.Second)
		require.Zero(t, a.replica.Status().DedupQuota)
	})
}

func TestDedupWarnings_LogEachClientOncePerInterval(t *testing.T) {
	var d dedupWarnings
	now := time.Now()
	observe := func(client uint32, percent int) bool {
		return d.observe(client, protocol.DedupQuota{Percent: percent}, now)
	}

	require.True(t, observe(1, 80))
	require.False(t, observe(1, 0))
	require.Zero(t, d.fullest(now), "the client has recovered")
	require.False(t, observe(1, 81))
	require.True(t, observe(1, 100))
	require.False(t, observe(1, 99))
	require.False(t, observe(1, 100))
	require.True(t, observe(2, 90))
	require.Equal(t, 100, d.fullest(now).Percent)

	now = now.Add(dedupLogInterval)
	require.True(t, observe(1, 100))
}

func TestDedupWarnings_AreBounded(t *testing.T) {
	var d dedupWarnings
	now := time.Now()
	full := protocol.DedupQuota{Percent: 100}

	for client := range uint32(2 * maxDedupWarnings) {
		d.observe(client, full, now)
	}
	require.Len(t, d.byClient, maxDedupWarnings)

	require.True(t, d.observe(1000, full, now.Add(store.DedupRetention+time.Second)))
	require.Len(t, d.byClient, 1)
}
