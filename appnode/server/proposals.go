package server

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// proposeTimeout bounds one attempt to send a proposal to a monitor. The replica repeats proposals
// that got no answer.
const proposeTimeout = 500 * time.Millisecond

// proposing bounds the requests with proposals that are under way at the same time.
const proposing = 32

// proposals are the newest proposal of each primary here. One replaces an older one of its map,
// which was based on an older record.
type proposals struct {
	wake wake.Bell
	mu   *sync.Mutex // guards next
	next map[protocol.MapID]protocol.ChangeInSync
}

func newProposals() proposals {
	return proposals{wake.NewBell(), new(sync.Mutex), map[protocol.MapID]protocol.ChangeInSync{}}
}

// add queues a proposal. It does not block.
func (p proposals) add(c protocol.ChangeInSync) {
	p.mu.Lock()
	p.next[c.Map] = c
	p.mu.Unlock()
	p.wake.Ring()
}

// take returns all proposals that wait.
func (p proposals) take() []protocol.ChangeInSync {
	p.mu.Lock()
	defer p.mu.Unlock()
	out := slices.Collect(maps.Values(p.next))
	clear(p.next)
	return out
}

// sendProposals sends the proposals of the primaries here, until ctx ends. Those that wait together share a
// request: when a node dies, each of its maps needs one.
func (n *node) sendProposals(ctx context.Context) error {
	var sending sync.WaitGroup
	defer sending.Wait()
	places := make(chan struct{}, proposing)
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-n.proposals.wake:
		}
		size, pause := 1, time.Duration(0)
		if a := n.known.Load(); a != nil && a.Level >= protocol.ChangesLevel {
			size, pause = wire.MaxChanges, a.Pause()
		}
		for changes := range slices.Chunk(n.proposals.take(), size) {
			select {
			case <-ctx.Done():
				return nil
			case places <- struct{}{}:
			}
			sending.Go(func() {
				n.propose(ctx, changes)
				<-places
			})
		}
		_ = wake.Sleep(ctx, pause)
	}
}

// propose sends proposals to the monitors in one request. The results are new records, which come with
// the answer or with a heartbeat's answer.
func (n *node) propose(ctx context.Context, changes []protocol.ChangeInSync) {
	changes = slices.DeleteFunc(changes, func(c protocol.ChangeInSync) bool {
		r, err := n.replicaOf(c.Map)
		return err == nil && r.Record().Version > c.Version // it was repeated, and the first one was answered meanwhile
	})
	if len(changes) == 0 {
		return
	}
	for i := range changes {
		changes[i].Stamp = *n.stamp.Load()
	}
	proposal := wire.Proposal{V: wire.Format, Cluster: n.dir.Cluster(), Change: changes[0], More: changes[1:]}
	for _, m := range n.monitors.inOrder() {
		var answer wire.ProposalAnswer
		try, cancel := context.WithTimeout(ctx, proposeTimeout)
		err := web.Call(try, n.client, http.MethodPost, m, wire.PathProposal, proposal, &answer)
		cancel()
		if err == nil {
			for _, rec := range append(answer.More, answer.Record) {
				if r, err := n.replicaOf(rec.Map); err == nil {
					r.Assign(rec)
				}
			}
			if len(answer.More) < len(proposal.More) {
				n.heartbeatNow() // some were refused, probably for an old version
			}
			return
		}
		n.log.Debug().Err(err).Str("monitor", m).Msg("proposal failed")
		if problem.CodeOf(err) == problem.StaleVersion {
			n.heartbeatNow() // the heartbeat's answer has the newer record
			return
		}
	}
}
