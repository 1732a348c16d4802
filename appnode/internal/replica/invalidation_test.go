package replica

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memshm"
	"understudy.example/pkg/transport/invalidation"
)

func (m *member) openTable() *invalidation.Table {
	memory := &m.sharedMemory
	address, err := m.replica.InvalidationTable(memory)
	require.NoError(m.fixture.t, err)
	table, err := invalidation.Open(memory, address)
	require.NoError(m.fixture.t, err)
	return table
}

// cacheKey reads the key "k", and returns a function that reports whether a proxy could still repeat the result.
func (m *member) cacheKey() (isCurrent func() bool) {
	table, uptime := m.openTable(), m.replica.opts.Uptime
	m.leasedEntry("k")
	synctest.Wait()

	seq := m.state().Position().Seq
	isCurrent = func() bool { return table.State().ValidUntil > uptime() && !table.ChangedAfter("k", seq) }
	require.True(m.fixture.t, isCurrent())
	return isCurrent
}

func TestInvalidation_PrecedesAcknowledgement(t *testing.T) {
	withDistantPair(t, func(t *testing.T, _ *fixture, a, b *member) {
		atPrimary, atStandby := a.cacheKey(), b.cacheKey()
		a.write("k", "new")
		require.False(t, atPrimary())
		require.False(t, atStandby())

		time.Sleep(time.Millisecond)
		require.Greater(t, b.openTable().State().ValidUntil, b.replica.opts.Uptime())
		require.False(t, atStandby())
	})
}

func TestInvalidation_CoversInstalledSnapshot(t *testing.T) {
	withDistantPair(t, func(t *testing.T, _ *fixture, _, b *member) {
		isCurrent := b.cacheKey()
		core := b.replica.core.lock()
		b.replica.records.reset(core, b.state().Map())
		core.unlock()
		require.False(t, isCurrent())
	})
}

func TestInvalidation_PublishesLowerBoundOfClock(t *testing.T) {
	withDistantPair(t, func(t *testing.T, _ *fixture, a, b *member) {
		a.replica.clock.set(kv.MaxInstant / 2)
		for range 20 {
			for _, m := range []*member{a, b} {
				m.cacheKey()
				lag := a.replica.clock.now() - m.openTable().State().ExpiryClock(m.replica.opts.Uptime())
				require.Contains(t, []kv.Instant{0, 1}, lag)
			}
			time.Sleep(170 * time.Microsecond)
		}
	})
}

func TestInvalidation_StaysWithinBudget(t *testing.T) {
	withDistantPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		shared := a.replica.opts.Shared
		create := func() error {
			_, err := shared.createTable(new(memshm.Memory), "a")
			return err
		}

		isCurrent := a.cacheKey()
		for range 15 { // A node with 1 GiB has 8 MiB for tables.
			require.NoError(t, create())
		}
		require.Equal(t, problem.OutOfMemory, problem.CodeOf(create()))

		a.stop()
		require.False(t, isCurrent())
		require.NoError(t, create())
	})
}
