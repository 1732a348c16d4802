package routing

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
	// maxReplicas limits the number of cached node connections. All are closed on overflow, which is acceptable because
	// addresses rarely change.
	maxReplicas = 32
	// standbyTimeout limits the search for a standby that can serve a read. It covers a failover, which changes the
	// standbys, but not the startup of a standby.
	standbyTimeout = time.Second
	// standbyRetryDelay is the delay between attempts of such a read.
	standbyRetryDelay = 20 * time.Millisecond
)

// Replicas reads from a replica chosen by the caller, even if it is lagging. It is safe for concurrent use.
type Replicas struct {
	client *Client

	mu    sync.Mutex      // guards nodes
	nodes map[string]Node // by address; nil after close
}

// Range reads from the replica selected by from: "primary", "standby" for the best standby, or a node name. The primary
// serves the requested consistency level. On a standby or named node, a session read is at least as recent as its
// revision, and any other read is [kv.Stale]. Errors are of type [problem.Error], with code not_found for an unknown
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
	topology := r.client.Route()
	ctx, cancel := context.WithTimeout(ctx, r.client.RequestTimeout())
	defer cancel()
	adjusted := *req
	switch {
	case req.Node != "":
		// This is a continuation page, so the first page has pinned the replica and the state. Another replica takes
		// over only if the caller accepts any standby.
		if address, ok := topology.Address(req.Node); ok {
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
	address, ok := topology.Address(from)
	if !ok {
		return nil, unknownNodeError(topology, from)
	}
	if adjusted.Consistency == kv.Stale && adjusted.At == 0 {
		adjusted.Node = cmp.Or(adjusted.Node, from) // A spare serves its stray replica only when named.
	}
	return r.readAtNode(ctx, from, address, &adjusted)
}

func unknownNodeError(topology *Route, name string) error {
	var names []string
	for _, n := range topology.Nodes {
		names = append(names, n.Name)
	}
	slices.Sort(names)
	return problem.Errorf(problem.NotFound, "unknown node %q; the nodes are: %s", name, strings.Join(names, ", "))
}

// checkRevisionExists returns an error if the primary rejects a session read, as it does for a future revision. Any
// other replica would wait for that revision until the request timed out. The check passes if the primary does not
// respond promptly.
func (r *Replicas) checkRevisionExists(ctx context.Context, req *kv.RangeRequest) error {
	if req.MinRevision <= r.client.LatestRevision() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, localTimeout)
	defer cancel()
	probeReq := *req
	probeReq.Limit = 1
	res, err := r.client.rangeAtPrimary(ctx, &probeReq)
	if err == nil {
		res.Close()
	} else if isFinal(err) {
		return err
	}
	return nil
}

// readAtStandby reads from the best standby in the latest topology, retrying until standbyTimeout expires.
//
// A page with a large value can take longer than that on a slow link. The timeout therefore applies to a probe for one
// key, and a standby that responds gets the rest of the request timeout for the page.
func (r *Replicas) readAtStandby(ctx context.Context, req *kv.RangeRequest) (*kv.RangeResult, error) {
	searchCtx, cancel := context.WithTimeout(ctx, standbyTimeout)
	defer cancel()

	probe := *req
	probe.Limit = 1
	probe.KeysOnly = true
	probe.Uncounted = true

	for {
		best := r.client.Route().Standby
		var lastErr error = problem.RetryLater(problem.NoPrimary, "no standby is reachable")
		if best.Name != "" {
			res, err := r.readAtNode(searchCtx, best.Name, best.Address, &probe)
			if err == nil {
				res.Close()
				res, err = r.readAtNode(ctx, best.Name, best.Address, req)
			}
			if err == nil || isFinal(err) {
				return res, err
			}

			// A standby blocks a session read until it has the revision.
			lastErr = err
			if req.Consistency == kv.Session && searchCtx.Err() != nil {
				lastErr = problem.RetryLater(problem.NoPrimary,
					"standby %s has not reached revision %s, or is not responding", best.Name, req.MinRevision)
			}
		}

		if wake.Sleep(searchCtx, standbyRetryDelay) != nil {
			return nil, lastErr
		}
	}
}

// readAtNode reads from one node. It retries only if the caller was over quota, or the connection was closed locally to
// stay within maxReplicas.
func (r *Replicas) readAtNode(
	ctx context.Context, name, address string, req *kv.RangeRequest,
) (*kv.RangeResult, error) {
	for {
		n := r.node(address)
		if n == nil {
			return nil, problem.RetryLater(problem.NoPrimary, "%v", r.client.options.StoppedErr)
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

// node returns the connection to address, creating it if necessary. It returns nil after close.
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

// close closes all connections, failing their reads, and prevents new ones.
func (r *Replicas) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.disconnectAll()
	r.nodes = nil
}

// disconnectAll closes and removes all connections. r.mu must be held.
func (r *Replicas) disconnectAll() {
	for _, n := range r.nodes {
		r.client.disconnect(n)
	}
	clear(r.nodes)
}
