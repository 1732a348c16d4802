package server

import (
	"context"
	"net/http"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	// informEvery is how often a primary sends the registry's state to members that do not
	// follow it.
	informEvery = 500 * time.Millisecond
	// informTimeout bounds one attempt.
	informTimeout = 200 * time.Millisecond
)

// informMembers sends the registry's state to all members that do not follow their primary here. One
// of them may be an earlier primary that cannot reach any monitor: without this message it
// would not learn that it has been replaced.
func (n *node) informMembers(ctx context.Context) error {
	for {
		serving := n.serving
		if a := n.known.Load(); a != nil && a.HasManyMaps() {
			serving = nil // hundreds of maps may begin to serve, and each message has all
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(informEvery)):
		case <-serving:
		}
		n.informAll(ctx)
		_ = wake.Sleep(ctx, informEvery/2)
	}
}

func (n *node) informAll(ctx context.Context) {
	assignment := n.known.Load()
	if assignment == nil {
		return
	}
	behind := map[protocol.UUID]bool{}
	for _, r := range n.maps.Replicas() {
		r.NotFollowing(behind)
	}
	for u := range behind {
		address, ok := n.known.addressOf(u)
		if !ok || u == n.dir.UUID() {
			continue
		}
		try, cancel := context.WithTimeout(ctx, informTimeout)
		err := web.Call(try, n.client, http.MethodPost, address, wire.PathAssign, assignment, new(wire.Heartbeat))
		cancel()
		if err != nil {
			n.log.Debug().Err(err).Str("member", n.known.nameOf(u)).Msg("member not informed")
		}
	}
}
