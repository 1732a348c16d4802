package routing

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// withPartner runs fn with the primary a and the local partner b.
func withPartner(t *testing.T, fn func(t *testing.T, f *fixture)) {
	t.Helper()
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.change(func() { f.localPartner = "b" })
		f.setPrimary("a")
		synctest.Wait()
		fn(t, f)
	})
}

// readTxn returns the node that serves a read-only transaction.
func (f *fixture) readTxn(ctx context.Context, allowReadLease bool) string {
	f.t.Helper()
	res, err := f.Txn(ctx, &kv.Txn{AllowReadLease: allowReadLease})
	require.NoError(f.t, err)
	return res.Node
}

func TestPartner_FollowsRoute(t *testing.T) {
	withPartner(t, func(t *testing.T, f *fixture) {
		require.Equal(t, "b", f.readTxn(t.Context(), true))
		require.Equal(t, "a", f.readTxn(t.Context(), false))

		f.change(func() { f.localPartner = "" })
		synctest.Wait()
		require.Equal(t, "a", f.readTxn(t.Context(), true))
		require.Equal(t, 1, f.closedConns)
	})
}

func TestPartner_FallsBackToPrimary(t *testing.T) {
	rejectsAfter := func(d time.Duration) behavior {
		return func(context.Context, func() error) error {
			time.Sleep(d)
			return problem.Errorf(problem.NotPrimary, "no read lease")
		}
	}
	for name, test := range map[string]struct {
		standby   behavior
		latency   time.Duration
		isSkipped bool
	}{
		"forbidden":           {failsWith(problem.Forbidden), 0, false},
		"rejected in time":    {rejectsAfter(50*ms - 1), 50*ms - 1, false},
		"rejected at timeout": {rejectsAfter(50 * ms), 50 * ms, true},
		"unresponsive":        {hangs, 50 * ms, true},
		"down":                {refusesConn, 0, true},
	} {
		t.Run(name, func(t *testing.T) {
			withPartner(t, func(t *testing.T, f *fixture) {
				f.setBehavior("b", sequence(test.standby, responds))
				start := time.Now()
				require.Equal(t, "a", f.readTxn(t.Context(), true))
				require.Equal(t, test.latency, time.Since(start))

				if test.isSkipped {
					time.Sleep(time.Second - 1)
					require.Equal(t, "a", f.readTxn(t.Context(), true))
					time.Sleep(time.Nanosecond)
				}
				require.Equal(t, "b", f.readTxn(t.Context(), true))
			})
		})
	}
}

func TestPartner_DoesNotHideStalledWrites(t *testing.T) {
	withPartner(t, func(t *testing.T, f *fixture) {
		ctx := WithWantedFunc(t.Context(), time.Time.IsZero)
		f.setBehavior("a", respondsAfter(StallTime))
		go func() { _, _ = put(ctx, f, kv.ID{}, "v") }()

		time.Sleep(StallTime / 2)
		require.Equal(t, "b", f.readTxn(ctx, true))

		time.Sleep(StallTime)
		_, err := f.Txn(ctx, &kv.Txn{AllowReadLease: true})
		require.ErrorIs(t, err, ErrWithdrawn)
	})
}

func TestNewRoute_AnnouncesPartnerOnlyForPair(t *testing.T) {
	type set = []protocol.UUID
	nodes := []wire.NodeInfo{{UUID: "a", Address: "a:1"}, {UUID: "b", Address: "b:1"}, {UUID: "c", Address: "c:1"}}
	partnerOf := func(members, inSync set) string {
		config := protocol.MapConfig{Members: members, InSync: inSync}
		config.Primary.UUID = "a"
		return NewRoute("c", config, nodes, nil).Primary.Partner
	}

	require.Equal(t, "b:1", partnerOf(set{"a", "b"}, set{"a", "b"}))
	require.Empty(t, partnerOf(set{"a", "b"}, set{"a"}))
	require.Empty(t, partnerOf(set{"a", "b", "c"}, set{"a", "b"}))
	require.Empty(t, partnerOf(set{"a", "c"}, set{"a", "b"}))
}

func TestCachedTxn_NeverGoesBack(t *testing.T) {
	withPartner(t, func(t *testing.T, f *fixture) {
		accepts := func(revision kv.Revision) bool {
			lookup := func(*kv.Txn) *kv.TxnResult { return &kv.TxnResult{Revision: revision} }
			return f.CachedTxn(&kv.Txn{AllowReadLease: true}, lookup) != nil
		}

		_, err := put(t.Context(), f, kv.ID{}, "v")
		require.NoError(t, err)
		seen := f.LatestRevision()
		require.False(t, accepts(seen-1))
		require.True(t, accepts(seen))
		require.True(t, accepts(seen+1))
		require.False(t, accepts(seen))
	})
}
