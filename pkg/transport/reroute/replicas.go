package reroute

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/rpc"
)

// maxReplicas bounds the nodes to which connections are kept. Addresses change seldom, so
// that starting afresh beyond it is good enough.
const maxReplicas = 32

// Replicas reads the copies of single replicas, as they are.
type Replicas struct {
	client *Client

	mu    sync.Mutex      // guards nodes
	nodes map[string]Node // by address; nil: the client has ended
}

// end ends all connections, and what is under way on them.
func (r *Replicas) end() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.makeRoom()
	r.nodes = nil
}

// makeRoom lets all connections go. mu is held.
func (r *Replicas) makeRoom() {
	for _, n := range r.nodes {
		r.client.disconnect(n)
	}
	clear(r.nodes)
}

// node returns the connection to a node; nil after end.
func (r *Replicas) node(address string) Node {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.nodes[address]
	if n == nil && r.nodes != nil {
		if len(r.nodes) >= maxReplicas {
			r.makeRoom()
		}
		n = r.client.connect(address)
		r.nodes[address] = n
	}
	return n
}

// A caller that asks for a standby waits through a failover, which changes which one that
// is, and not for one to be started.
const (
	standbyWait  = time.Second
	standbyPause = 20 * time.Millisecond // before another one is looked for
)

// Range reads what the replica from has: "primary", "standby" or the name of a node. Of a
// standby or a named node, a session read is not older than its revision. Any other read is
// [kv.Stale].
func (r *Replicas) Range(ctx context.Context, from string, q *kv.RangeRequest) (*kv.RangeResult, error) {
	res, err := r.read(ctx, from, q)
	if err == nil {
		res.ReadOn(q, func(ctx context.Context, next *kv.RangeRequest) (*kv.RangeResult, error) {
			return r.Range(ctx, from, next)
		})
	}
	return res, err
}

func (r *Replicas) read(ctx context.Context, from string, q *kv.RangeRequest) (*kv.RangeResult, error) {
	if from == "primary" {
		return r.client.rangeAtPrimary(ctx, q)
	}
	view := r.client.View()
	ctx, cancel := context.WithTimeout(ctx, r.client.Hold())
	defer cancel()
	own := *q
	if q.Node != "" { // it is a further page: the first one has settled which replica, and which state
		if address, ok := view.Address(q.Node); ok {
			if res, err := r.ask(ctx, q.Node, address, q); err == nil || conclusive(err) || from != "standby" {
				return res, err
			}
		}
	} else if q.Level != kv.Session {
		own.Level, own.Least = kv.Stale, cmp.Or(q.At, max(q.Least, r.client.Newest()))
	} else if err := r.reached(ctx, q); err != nil {
		return nil, err
	}
	if from == "standby" {
		return r.standby(ctx, &own)
	}
	address, ok := view.Address(from)
	if !ok {
		var names []string
		for _, n := range view.Nodes {
			names = append(names, n.Name)
		}
		slices.Sort(names)
		return nil, problem.Errorf(problem.NotFound, "no node is named %q; the nodes are: %s", from, strings.Join(names, ", "))
	}
	if own.Level == kv.Stale && own.At == 0 {
		own.Node = cmp.Or(own.Node, from) // so a spare answers from the copy that it keeps
	}
	return r.ask(ctx, from, address, &own)
}

// reached returns an error if the primary says that a session read's revision is still to come:
// the replica would wait for it for the whole hold.
func (r *Replicas) reached(ctx context.Context, q *kv.RangeRequest) error {
	if q.Least <= r.client.Newest() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, nearWait)
	defer cancel()
	one := *q
	one.Limit = 1
	res, err := r.client.rangeAtPrimary(ctx, &one)
	if err == nil {
		res.Close()
	} else if conclusive(err) {
		return err
	}
	return nil
}

// ask asks a node. That its connection had to make room says nothing of the node.
func (r *Replicas) ask(ctx context.Context, name, address string, q *kv.RangeRequest) (*kv.RangeResult, error) {
	for {
		n := r.node(address)
		if n == nil {
			return nil, problem.RetryLater(problem.NoPrimary, "%v", r.client.options.Stopped)
		}
		res, err := n.Range(ctx, q)
		if errors.Is(err, rpc.ErrClosed) && ctx.Err() == nil {
			continue
		}
		if _, ok := errors.AsType[*problem.Error](err); err != nil && !ok {
			err = problem.RetryLater(problem.NoPrimary, "%s did not answer: %v", name, err)
		}
		return res, err
	}
}

// standby asks the best standby, and another one if that is gone.
func (r *Replicas) standby(ctx context.Context, q *kv.RangeRequest) (*kv.RangeResult, error) {
	ctx, cancel := context.WithTimeout(ctx, standbyWait)
	defer cancel()
	for {
		best := r.client.View().Standby
		var why error = problem.RetryLater(problem.NoPrimary, "no standby can be reached now")
		if best.Name != "" {
			res, err := r.ask(ctx, best.Name, best.Address, q)
			if err == nil || conclusive(err) {
				return res, err
			}
			why = err
			if q.Level == kv.Session && ctx.Err() != nil { // a standby holds the read until it has the revision
				why = problem.RetryLater(problem.NoPrimary, "the standby %s has not reached revision %s, or does not answer",
					best.Name, q.Least)
			}
		}
		if wake.Sleep(ctx, standbyPause) != nil {
			return nil, why
		}
	}
}
