package proxy

import (
	"context"
	"sync/atomic"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/resp"
)

var errUpgradePending = resp.Failuref(resp.CodeUnavailable,
	"this proxy needs feature level %d: run understudy cluster finish-upgrade, or install the cluster's version here", protocol.MinLevel)

// floorGuard is a [kv.Service] that rejects Redis writes while the primary is below [protocol.MinLevel]. It is safe for
// concurrent use.
//
// Such a primary runs the previous release in a cluster whose upgrade was never finalized. It rejects an offer as if it were
// overloaded, so the command would wait forever. It accepts other writes, although they would prevent a rollback.
type floorGuard struct {
	kv.Service
	isMet atomic.Bool // the primary has reported a sufficient level
}

// Txn implements [kv.Service].
func (g *floorGuard) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if !g.isMet.Load() && t.Writes() {
		res, err := g.Service.Txn(ctx, &kv.Txn{Map: t.Map}) // Without a read lease, this goes to the primary.
		if err != nil {
			return nil, err
		}
		if protocol.FeatureLevel(res.Level) < protocol.MinLevel {
			return nil, errUpgradePending
		}
		g.isMet.Store(true)
	}

	// An upgraded node never reports less than the floor, but its successor after a failover may.
	res, err := g.Service.Txn(ctx, t)
	if err != nil && !resp.IsRejection(err) {
		g.isMet.Store(false)
	}
	return res, err
}
