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

const (
	// maxReplicas bounds the nodes to which connections are kept. When one more is needed, all are closed. That is good
	// enough, because addresses seldom change.
	maxReplicas = 32
	// standbyTimeout bounds a read from any standby. It is long enough for a failover, which changes the standbys. It
	// is not meant to wait for a standby to be started.
	standbyTimeout = time.Second
	// standbyRetryDelay is the time between two attempts of such a read.
	standbyRetryDelay = 20 * time.Millisecond
)

// Replicas reads from a replica that the caller chooses, even if that replica is behind. Its methods may be called
// concurrently.
type Replicas struct {
	client *Client

	mu    sync.Mutex      // guards nodes
	nodes map[string]Node // by address; nil after close
}

// Range reads from the replica that from names: "primary", "standby" for the best standby, or the name of a node. The
// primary answers at the level of the request. At a standby or a named node, a session read is not older than its
// revision, and any other read is [kv.Stale]. The error is a [problem.Error], with the code not_found for an unknown
// name.
func (r *Replicas) Range(ctx context.Context, from string, req *kv.RangeRequest) (*kv.RangeResult, error) {
	res, err := r.readPage(ctx, from, req)
	if err == nil {
		res.SetPageReader(req, func(ctx context.Context, next *kv.RangeRequest) (*kv.RangeResult, error) {
			return r.Range(ctx, from, next)
		})
	}
	return res, err
}

func (r *Replicas) readPage(ctx context.Context, from string, req *kv.RangeRequest) (*kv.RangeResult, error) {
	if from == "primary" {
		return r.client.rangeAtPrimary(ctx, req)
	}
	view := r.client.Route()
	ctx, cancel := context.WithTimeout(ctx, r.client.RequestTimeout())
	defer cancel()
	adjusted := *req
	switch {
	case req.Node != "":
		// This is a further page, so the first page has fixed the replica and the state. Another replica takes over
		// only if the caller accepts any standby.
		if address, ok := view.Address(req.Node); ok {
			res, err := r.readAtNode(ctx, req.Node, address, req)
			if err == nil || isFinal(err) || from != "standby" {
				return res, err
			}
		}
	case req.Consistency != kv.Session:
		adjusted.Consistency = kv.Stale
		adjusted.MinRevision = cmp.Or(req.At, max(req.MinRevision, r.client.LatestRevision()))
	default:
		if err := r.checkRevisionExists(ctx, req); err != nil {
			return nil, err
		}
	}
	if from == "standby" {
		return r.readAtStandby(ctx, &adjusted)
	}
	address, ok := view.Address(from)
	if !ok {
		return nil, unknownNodeError(view, from)
	}
	if adjusted.Consistency == kv.Stale && adjusted.At == 0 {
		adjusted.Node = cmp.Or(adjusted.Node, from) // A spare answers from its old copy only if the request names it.
	}
	return r.readAtNode(ctx, from, address, &adjusted)
}

func unknownNodeError(view *Route, name string) error {
	var names []string
	for _, n := range view.Nodes {
		names = append(names, n.Name)
	}
	slices.Sort(names)
	return problem.Errorf(problem.NotFound, "unknown node %q; the nodes are: %s", name, strings.Join(names, ", "))
}

// checkRevisionExists returns an error if the primary refuses a session read, as it does when the revision does not
// exist yet. Another replica would wait for that revision for the whole hold. If the primary does not answer soon, the
// check passes.
func (r *Replicas) checkRevisionExists(ctx context.Context, req *kv.RangeRequest) error {
	if req.MinRevision <= r.client.LatestRevision() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, localTimeout)
	defer cancel()
	oneKey := *req
	oneKey.Limit = 1
	res, err := r.client.rangeAtPrimary(ctx, &oneKey)
	if err == nil {
		res.Close()
	} else if isFinal(err) {
		return err
	}
	return nil
}

// readAtStandby reads from the best standby of the newest view. It tries again until standbyTimeout is over.
func (r *Replicas) readAtStandby(ctx context.Context, req *kv.RangeRequest) (*kv.RangeResult, error) {
	ctx, cancel := context.WithTimeout(ctx, standbyTimeout)
	defer cancel()
	for {
		best := r.client.Route().Standby
		var lastErr error = problem.RetryLater(problem.NoPrimary, "no standby is reachable")
		if best.Name != "" {
			res, err := r.readAtNode(ctx, best.Name, best.Address, req)
			if err == nil || isFinal(err) {
				return res, err
			}
			lastErr = err
			if req.Consistency == kv.Session && ctx.Err() != nil { // A standby holds such a read until it has the revision.
				lastErr = problem.RetryLater(problem.NoPrimary,
					"standby %s has not reached revision %s, or is not responding", best.Name, req.MinRevision)
			}
		}
		if wake.Sleep(ctx, standbyRetryDelay) != nil {
			return nil, lastErr
		}
	}
}

// readAtNode reads from one node. It tries again only if the caller's account was full, or if the connection was closed
// here to stay within maxReplicas.
func (r *Replicas) readAtNode(
	ctx context.Context, name, address string, req *kv.RangeRequest,
) (*kv.RangeResult, error) {
	for {
		n := r.node(address)
		if n == nil {
			return nil, problem.RetryLater(problem.NoPrimary, "%v", r.client.options.Stopped)
		}
		res, err := n.Range(ctx, req)
		if errors.Is(err, rpc.ErrClosed) && ctx.Err() == nil {
			continue
		}
		if errors.Is(err, rpc.ErrNoMemory) && !isFinal(err) {
			if wake.Sleep(ctx, randomOverloadDelay()) == nil {
				continue
			}
			return nil, problem.RetryLater(problem.Overloaded, "%s: %v", name, err)
		}
		if _, responded := errors.AsType[*problem.Error](err); err != nil && !responded {
			err = problem.RetryLater(problem.NoPrimary, "%s did not respond: %v", name, err)
		}
		return res, err
	}
}

// node returns the connection to an address, and makes one if necessary. It returns nil after close.
func (r *Replicas) node(address string) Node {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.nodes[address]
	if n == nil && r.nodes != nil {
		if len(r.nodes) >= maxReplicas {
			r.disconnectAll()
		}
		n = r.client.connect(address)
		r.nodes[address] = n
	}
	return n
}

// close closes all connections, which fails the reads on them. No connection is made afterwards.
func (r *Replicas) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.disconnectAll()
	r.nodes = nil
}

// disconnectAll closes and forgets all connections. mu must be held.
func (r *Replicas) disconnectAll() {
	for _, n := range r.nodes {
		r.client.disconnect(n)
	}
	clear(r.nodes)
}
