package quota

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestWithPriority_BypassesQueuedRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		account := NewLedger(Limits{Clients: Amounts{Bytes: 16 << 20}}, nil).Account(Caller{Kind: User})
		request, next, step := account.Charge(), account.Charge(), account.WithPriority().Charge()
		require.NoError(t, request.TryAdd(Bytes, 7<<20))
		granted := make(chan error)
		go func() { granted <- next.Add(t.Context(), Bytes, 2<<20) }()
		synctest.Wait()
		time.AfterFunc(time.Second, func() { request.ShrinkTo(Bytes, 6<<20) })
		require.NoError(t, step.Add(t.Context(), Bytes, 1<<20))
		synctest.Wait()
		request.Release()
		require.NoError(t, <-granted)
	})
}
