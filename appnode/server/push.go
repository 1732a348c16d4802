package server

import (
	"context"
	"net/http"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const (
	// pushInterval is how often a primary pushes the assignment to members that are not following it.
	pushInterval = 500 * time.Millisecond
	// pushTimeout bounds each push.
	pushTimeout = 200 * time.Millisecond
)

// assignmentPusher sends the cached assignment to members that are not following a primary on this node. Such a member
// may be a former primary that cannot reach any monitor, and would otherwise not learn that it has been deposed.
type assignmentPusher struct {
	env
	registry *registryCache
	replicas *replicaManager

	servingChanged wake.Notifier // wakes Run when this node may have become a serving primary
}

// Run pushes the assignment until ctx is done.
func (p *assignmentPusher) Run(ctx context.Context) error {
	for {
		servingC := p.servingChanged
		if a := p.registry.Load(); a != nil && a.HasManyMaps() {
			// Hundreds of maps may start serving in quick succession, and each message contains all maps, so push only
			// on the interval.
			servingC = nil
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(pushInterval)):
		case <-servingC:
		}
		p.pushOnce(ctx)
		_ = wake.Sleep(ctx, pushInterval/2) // rate-limit pushes when the status changes often
	}
}

// pushOnce sends the assignment to each disconnected member in turn.
func (p *assignmentPusher) pushOnce(ctx context.Context) {
	assignment := p.registry.Load()
	if assignment == nil {
		return
	}
	disconnected := map[protocol.UUID]bool{}
	for _, r := range p.replicas.Replicas() {
		r.AddDisconnected(disconnected)
	}
	for u := range disconnected {
		address, ok := p.registry.nodeAddress(u)
		if !ok || u == p.dir.UUID() {
			continue
		}
		attemptCtx, cancel := context.WithTimeout(ctx, pushTimeout)
		err := httpx.Call(attemptCtx, p.client, http.MethodPost, address, wire.PathAssign, assignment, new(wire.Heartbeat))
		cancel()
		if err != nil {
			p.log.Debug().Err(err).Str("member", p.registry.nodeName(u)).Msg("failed to push assignment to member")
		}
	}
}
