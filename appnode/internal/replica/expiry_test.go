package replica

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// withLargePair is like withPair, but with large segments.
func withLargePair(t *testing.T, test func(t *testing.T, f *fixture, a, b *member)) {
	t.Helper()
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.sizeShift = 10
		f.addMember("a")
		f.addMember("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		test(t, f, f.member("a"), f.member("b"))
	})
}

// writeExpiring puts n keys under prefix in one transaction. Each key has about 100 bytes.
func (m *member) writeExpiring(prefix string, n int, ttl time.Duration) {
	m.fixture.t.Helper()
	txn := &kv.Txn{}
	for i := range n {
		txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: expiringKey(prefix, i), Value: "v", TTL: ttl})
	}
	require.NoError(m.fixture.t, (<-m.sendAsync(txn)).err)
}

func expiringKey(prefix string, i int) string { return fmt.Sprintf("%s%0100d", prefix, i) }

// A replica that has never received an expiry record counts from its own start. It must not keep that clock when it
// gets the map's deadlines from a snapshot, because a primary with a full disk sends no record to correct it.
func TestExpiryClock_IsSetFromSnapshot(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.addMember("b")
		time.Sleep(10 * time.Minute)
		f.addMember("a")
		a, b := f.member("a"), f.member("b")

		f.net.CutBoth("a", "b")
		f.registry.promote("a")
		f.registry.waitInSync("a")
		a.writeExpiring("token", 1, 5*time.Minute)
		for range 4 {
			a.fill("filler", 2*testSnapshot)
			time.Sleep(time.Second)
		}
		fillDisk(f, a)

		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		f.registry.promote("b", "a")
		f.eventually("b serves", func() bool { return b.replica.Status().Serving })

		value, err := b.read(expiringKey("token", 0))
		require.NoError(t, err)
		require.Equal(t, "v", value)
	})
}

// Each attempt of a write that covers a mass expiry deletes thousands of keys. Its retries must not outrun the link.
func TestExpiry_RetriedWriteKeepsStandbyInSync(t *testing.T) {
	testsize.FullOnly(t)
	withLargePair(t, func(t *testing.T, f *fixture, a, _ *member) {
		for i := range 6 {
			a.writeExpiring(fmt.Sprint(i), 10_000, time.Minute)
		}
		f.net.SetLink("a", "b", memnet.Link{Rate: 1_500_000, Buffer: 8e6})
		version := f.registry.config().Version
		time.Sleep(time.Minute + 10*time.Millisecond)

		deleteAll := &kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, End: kv.NoEnd}}}
		out := <-a.sendAsync(deleteAll)
		require.Equal(t, problem.Expiring, out.code())
		for out.code() == problem.Expiring {
			time.Sleep(250 * time.Millisecond)
			out = <-a.sendAsync(deleteAll)
		}

		require.NoError(t, out.err)
		require.Equal(t, version, f.registry.config().Version, "the standby left the in-sync set")
	})
}

// A touch has a tiny record but copies the value, and each uncommitted batch retains its own copy.
func TestTouch_CopiesCountTowardBackpressure(t *testing.T) {
	testsize.FullOnly(t)
	withLargePair(t, func(t *testing.T, f *fixture, a, _ *member) {
		op := kv.Op{Kind: kv.OpPut, Key: "session", Value: strings.Repeat("v", kv.MaxValue), TTL: time.Hour}
		require.NoError(t, (<-a.sendAsync(&kv.Txn{Then: []kv.Op{op}})).err)
		touch := &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "session", KeepValue: true, TTL: time.Hour}}}
		limit := max(a.replica.published.memory.uncommittedLimit(), minBufferBytes) / kv.MaxValue
		before := a.seq()

		f.net.SetLink("b", "a", memnet.Link{Delay: 500 * time.Millisecond})
		var results []<-chan outcome
		for range 2 * limit {
			results = append(results, a.sendAsync(touch))
			time.Sleep(3 * time.Millisecond)
		}
		require.LessOrEqual(t, int(a.seq()-before), limit+1)

		for _, result := range results {
			require.NoError(t, (<-result).err)
		}
	})
}
