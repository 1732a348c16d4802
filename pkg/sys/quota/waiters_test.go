package quota

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

// Waiters are examined under the ledger's mutex, which all callers contend for.
func TestLedger_GroupsWaitersIntoQueues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := testLedger()
		ctx, cancel := context.WithCancel(t.Context())
		full := l.Charge(ctx)
		full.Overdraw(Bytes, 8<<20)
		for i := range 1000 {
			go func() {
				c := l.Charge(ctx)
				_ = c.Add(ctx, Bytes, largeRequestBytes+int64(i%2))
			}()
		}
		synctest.Wait()
		require.Len(t, l.clients.queues, 2, "small and large claims")
		require.Empty(t, l.members.queues)
		cancel()
		synctest.Wait()
		require.Empty(t, l.clients.queues)
		require.EqualValues(t, 8<<20, l.Used(Bytes))
	})
}
