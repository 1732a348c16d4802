package etcdapi

import (
	"cmp"
	"context"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
)

const (
	// defaultLeaseTTL is the TTL in seconds of the lease granted to a call that specifies none.
	defaultLeaseTTL = 60
	// cleanupTimeout is how long a canceled call tries to delete its key. If that fails, the key stays queued until its
	// lease expires.
	cleanupTimeout = 3 * time.Second
)

// These errors use etcd's exact texts.
var (
	errSessionExpired   = status.Error(codes.Unknown, "mutex: session is expired")
	errNotLeader        = status.Error(codes.Unknown, "election: not leader")
	errNoElectionLeader = status.Error(codes.Unknown, "election: no leader")
	errNoLeaderField    = status.Error(codes.Unknown, `"leader" field must be provided`)
)

// queueService implements etcd's Lock and Election services. It builds both from keys and leases exactly as etcd's Go
// client does, so users of the services and of that library can share a lock.
//
// A lock or election is a queue of keys. Each contender puts the key name/lease, with its lease ID in hex. The key with
// the lowest create revision holds the lock or is the leader. Every other contender watches only its predecessor, and
// rereads the queue when that key is deleted. All state lives in the map and survives failover.
//
// The difficult case is a call that is canceled while waiting. Its key must be deleted, or it would eventually acquire
// the lock and hold it for as long as the client renews the lease. An unconditional delete is wrong for two reasons:
//
//   - The put may still be in flight. Writes therefore use a context that outlives the call by [cleanupTimeout], so the
//     call learns the outcome of its put and can undo it.
//   - The client may have retried with the same lease, and hence the same key, possibly on another process. Each call
//     therefore rewrites the key, and deletes it only if it is unchanged since that write.
type queueService struct {
	*API
	lockpb.UnimplementedLockServer
	electionpb.UnimplementedElectionServer

	keys   kvService
	leases leaseService
}

// Lock implements [lockpb.LockServer].
func (s queueService) Lock(ctx context.Context, r *lockpb.LockRequest) (*lockpb.LockResponse, error) {
	c, h, err := s.acquire(ctx, r.Name, r.Lease, nil)
	if err != nil {
		return nil, err
	}
	return &lockpb.LockResponse{Header: h, Key: []byte(c.key)}, nil
}

// Unlock implements [lockpb.LockServer].
func (s queueService) Unlock(ctx context.Context, r *lockpb.UnlockRequest) (*lockpb.UnlockResponse, error) {
	res, err := s.keys.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: r.Key})
	if err != nil {
		return nil, err
	}
	return &lockpb.UnlockResponse{Header: res.Header}, nil
}

// Campaign implements [electionpb.ElectionServer].
func (s queueService) Campaign(ctx context.Context, r *electionpb.CampaignRequest) (*electionpb.CampaignResponse, error) {
	value := r.Value
	r.Value = nil // Don't let the request pin a large value while the call waits.
	c, h, err := s.acquire(ctx, r.Name, r.Lease, value)
	if err != nil {
		return nil, err
	}
	leader := &electionpb.LeaderKey{Name: r.Name, Key: []byte(c.key), Rev: int64(c.createRev), Lease: c.lease}
	return &electionpb.CampaignResponse{Header: h, Leader: leader}, nil
}

// Proclaim implements [electionpb.ElectionServer].
func (s queueService) Proclaim(ctx context.Context, r *electionpb.ProclaimRequest) (*electionpb.ProclaimResponse, error) {
	if r.Leader == nil {
		return nil, errNoLeaderField
	}
	lease, err := s.ensureLease(ctx, r.Leader.Lease)
	if err != nil {
		return nil, err
	}
	put := &pb.PutRequest{Key: r.Leader.Key, Value: r.Value, Lease: lease}
	op := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
	res, err := s.keys.Txn(ctx, ifStillLeader(r.Leader, op))
	if err != nil {
		return nil, err
	}
	if !res.Succeeded {
		return nil, errNotLeader
	}
	return &electionpb.ProclaimResponse{Header: res.Header}, nil
}

// Resign implements [electionpb.ElectionServer]. It succeeds even if the caller is not the leader.
func (s queueService) Resign(ctx context.Context, r *electionpb.ResignRequest) (*electionpb.ResignResponse, error) {
	if r.Leader == nil {
		return nil, errNoLeaderField
	}
	deletion := &pb.DeleteRangeRequest{Key: r.Leader.Key}
	op := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}}
	res, err := s.keys.Txn(ctx, ifStillLeader(r.Leader, op))
	if err != nil {
		return nil, err
	}
	return &electionpb.ResignResponse{Header: res.Header}, nil
}

// ifStillLeader returns a transaction that executes op only if the leader's key has not been deleted since its
// campaign.
func ifStillLeader(l *electionpb.LeaderKey, op *pb.RequestOp) *pb.TxnRequest {
	cmpCreate := &pb.Compare{
		Key:         l.Key,
		Target:      pb.Compare_CREATE,
		TargetUnion: &pb.Compare_CreateRevision{CreateRevision: l.Rev},
	}
	return &pb.TxnRequest{Compare: []*pb.Compare{cmpCreate}, Success: []*pb.RequestOp{op}}
}

// Leader implements [electionpb.ElectionServer].
func (s queueService) Leader(ctx context.Context, r *electionpb.LeaderRequest) (*electionpb.LeaderResponse, error) {
	ctx, leave, err := s.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	c := callFromContext(ctx)
	for {
		first, rev, err := s.oldest(ctx, queuePrefix(r.Name), 0)
		switch {
		case err != nil:
			return nil, toEtcdError(err)
		case first == nil:
			return nil, errNoElectionLeader
		}
		cost := c.entriesCost(first)
		if c.tryCharge(cost) == nil {
			return &electionpb.LeaderResponse{Header: s.header(rev), Kv: keyValue(first)}, nil
		}
		if err := c.awaitQuota(ctx, cost); err != nil {
			return nil, err
		}
	}
}

// oldest returns the first-created entry in a queue, or nil if it is empty. rev and the returned revision are as for
// [queueService.forEachEntry].
func (s queueService) oldest(
	ctx context.Context, queue string, rev kv.Revision,
) (first *kv.Entry, _ kv.Revision, err error) {
	rev, err = s.forEachEntry(ctx, queue, rev, func(e *kv.Entry) {
		if first == nil || e.Create < first.Create {
			first = e
		}
	})
	return first, rev, err
}

// Observe implements [electionpb.ElectionServer]. It streams every value of every leader, starting with the current
// one. If a compaction overtakes it, it resumes from the current state.
func (s queueService) Observe(
	r *electionpb.LeaderRequest, out grpc.ServerStreamingServer[electionpb.LeaderResponse],
) error {
	ctx, leave, err := s.enterBlocking(out.Context(), false)
	if err != nil {
		return err
	}
	defer leave()
	send := func(e *kv.Entry, rev kv.Revision) error {
		if err := callFromContext(ctx).tryCharge(callFromContext(ctx).entriesCost(e) + emptyResponseCost); err != nil {
			return err // [retry] rereads the entry.
		}
		timer := time.AfterFunc(sendTimeout, func() { abort(ctx) })
		defer timer.Stop()
		return out.Send(&electionpb.LeaderResponse{Header: s.header(rev), Kv: keyValue(e)})
	}
	queue, rev := queuePrefix(r.Name), kv.Revision(0)
	for {
		rev, err = s.observe(ctx, queue, rev, send)
		switch {
		case problem.CodeOf(err) == problem.Compacted:
			rev = 0
		case s.stopCtx.Err() != nil:
			return rpctypes.ErrGRPCStopped
		case err != nil:
			return toEtcdError(err)
		}
	}
}

// observe follows the leader as of revision rev, or the current leader if rev is 0. It sends the leader's value and every
// update, and returns the revision at which the leader's key is deleted. If there is no leader, it returns the revision
// at which a key is next added.
func (s queueService) observe(
	ctx context.Context, queue string, rev kv.Revision, send func(*kv.Entry, kv.Revision) error,
) (next kv.Revision, err error) {
	var leader string
	var readRev kv.Revision
	err = retry(ctx, func() error {
		first, read, err := s.oldest(ctx, queue, rev)
		leader, readRev = "", read
		if err != nil || first == nil {
			return err
		}
		leader = strings.Clone(first.Key) // A key shares memory with its value.
		return send(first, readRev)
	})
	if err != nil {
		return 0, err
	}
	if leader == "" {
		err = s.forEachChange(ctx, queue, kv.PrefixEnd(queue), readRev, func(e *kv.Event) (bool, error) {
			next = e.Revision
			return true, nil
		})
		return next, err
	}
	err = s.forEachChange(ctx, leader, "", readRev, func(e *kv.Event) (bool, error) {
		next = e.Revision
		if e.Entries[0].Deleted() {
			return true, nil
		}
		return false, send(e.Entries[0], e.Revision)
	})
	return next, err
}

// claim is a call's key in a queue.
type claim struct {
	queue     string // the queue's key prefix
	key       string
	lease     int64
	createRev kv.Revision // create revision, which determines the queue position
	writeRev  kv.Revision // revision of this call's write
}

// queuePrefix returns a queue's key prefix.
func queuePrefix(name []byte) string { return string(name) + "/" }

// acquire enqueues a key and blocks until it is first in the queue. If the call is canceled before then, it deletes the
// key.
func (s queueService) acquire(
	ctx context.Context, name []byte, lease int64, value []byte,
) (*claim, *pb.ResponseHeader, error) {
	ctx, leave, err := s.enterBlocking(ctx, true)
	if err != nil {
		return nil, nil, err
	}
	defer leave()
	// The response contains the name and the key. Reserve them now, so that it cannot fail for lack of memory once the
	// lock is held.
	if err := callFromContext(ctx).chargeResponse(ctx, callFromContext(ctx).bytesCost(2*len(name))); err != nil {
		return nil, nil, err
	}
	// Writes use graceCtx, which outlives the call by cleanupTimeout.
	graceCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(cleanupTimeout, cancel) })()
	c, err := s.enqueue(ctx, graceCtx, name, lease, value)
	if err == nil {
		callFromContext(ctx).trim() // The wait may be long.
		var rev kv.Revision
		rev, err = s.awaitFirst(ctx, c)
		if err == nil {
			return c, s.header(rev), nil
		}
		// The condition protects the key of a newer call with the same lease. If the delete fails, the key expires with
		// its lease.
		_, _ = s.opts.Service.Txn(graceCtx, &kv.Txn{
			If:   []kv.Cond{modRevisionIs(c.key, c.writeRev)},
			Then: []kv.Op{{Kind: kv.OpDelete, Key: c.key}},
		})
	}
	if s.stopCtx.Err() != nil {
		err = rpctypes.ErrGRPCStopped
	}
	return nil, nil, toEtcdError(err)
}

// enqueue writes a lease's key to a queue. An existing key is rewritten and keeps its position. All requests use
// graceCtx, so their outcome is known even if the call is canceled. No further write is attempted once ctx is done.
func (s queueService) enqueue(
	ctx, graceCtx context.Context, name []byte, lease int64, value []byte,
) (*claim, error) {
	lease, err := s.ensureLease(graceCtx, lease)
	if err != nil {
		return nil, err
	}
	c := &claim{queue: queuePrefix(name), lease: lease}
	c.key = c.queue + strconv.FormatInt(lease, 16)
	put, err := toPutOp(&pb.PutRequest{Key: []byte(c.key), Value: value, Lease: lease})
	if err != nil {
		return nil, err
	}
	existing := &kv.Entry{} // The first attempt assumes that the key does not exist.
	for {
		// The condition also marks the lease as possibly backing a lock; see "Deadlines and leases" in pkg/kv/DESIGN.md.
		txn := &kv.Txn{If: []kv.Cond{modRevisionIs(c.key, existing.Mod)}, Then: []kv.Op{put}}
		res, err := s.opts.Service.Txn(graceCtx, txn)
		if err != nil {
			return nil, err
		}
		if res.Succeeded {
			c.createRev, c.writeRev = cmp.Or(existing.Create, res.Revision), res.Revision
			return c, nil
		}
		found, err := s.opts.Service.Range(graceCtx, &kv.RangeRequest{Key: c.key})
		if err != nil {
			return nil, err
		}
		found.Close()
		if ctx.Err() != nil {
			return nil, ctx.Err() // A newer call may own the key now, and this one must not take it over.
		}
		existing = &kv.Entry{}
		if len(found.Entries) > 0 {
			existing = found.Entries[0]
		}
	}
}

// modRevisionIs returns a condition that key was last modified at revision rev or, if rev is 0, does not exist.
func modRevisionIs(key string, rev kv.Revision) kv.Cond {
	return kv.Cond{Key: key, Target: kv.TargetMod, Numbers: []uint64{uint64(rev)}}
}

// ensureLease returns lease or, if it is 0, the ID of a newly granted lease.
func (s queueService) ensureLease(ctx context.Context, lease int64) (int64, error) {
	if lease != 0 {
		return lease, nil
	}
	res, err := s.leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: defaultLeaseTTL})
	if err != nil {
		return 0, err
	}
	return res.ID, nil
}

// awaitFirst blocks until c is the oldest claim in its queue and returns a revision at which that was true. It returns
// [errSessionExpired] if it finds c's key deleted.
func (s queueService) awaitFirst(ctx context.Context, c *claim) (rev kv.Revision, err error) {
	for {
		var predecessor *kv.Entry // the entry immediately ahead of the claim
		queued := false
		err := retry(ctx, func() (err error) {
			predecessor, queued = nil, false
			rev, err = s.forEachEntry(ctx, c.queue, 0, func(e *kv.Entry) {
				if e.Key == c.key && e.Create == c.createRev {
					queued = true
				}
				if e.Create < c.createRev && (predecessor == nil || e.Create > predecessor.Create) {
					predecessor = &kv.Entry{Key: strings.Clone(e.Key), Create: e.Create} // The value is not charged.
				}
			})
			return err
		})
		switch {
		case err != nil:
			return 0, err
		case !queued:
			return 0, errSessionExpired
		case predecessor == nil:
			return rev, nil
		}
		err = s.forEachChange(ctx, predecessor.Key, "", rev, func(e *kv.Event) (bool, error) {
			return e.Entries[0].Deleted(), nil
		})
		if err != nil && problem.CodeOf(err) != problem.Compacted {
			return 0, err
		}
	}
}

// forEachEntry calls visit for each entry in a queue at revision rev, or at the current revision if rev is 0. It returns
// the revision it read.
func (s queueService) forEachEntry(
	ctx context.Context, queue string, rev kv.Revision, visit func(*kv.Entry),
) (kv.Revision, error) {
	res, err := s.opts.Service.Range(ctx, &kv.RangeRequest{Key: queue, End: kv.PrefixEnd(queue), At: rev})
	if err != nil {
		return 0, err
	}
	return cmp.Or(rev, res.Revision), s.forEachPage(ctx, res, func(entries []*kv.Entry) error {
		for _, e := range entries {
			visit(e)
		}
		return nil
	})
}

// forEachChange watches a range after a revision and calls visit for each non-empty event, until visit returns true or
// an error. After an outage it resumes where it left off.
func (s queueService) forEachChange(
	ctx context.Context, key, end string, after kv.Revision, visit func(*kv.Event) (bool, error),
) error {
	return retry(ctx, func() error {
		w, err := s.opts.Service.Watch(ctx, &kv.WatchRequest{Key: key, End: end, After: after})
		if err != nil {
			return err
		}
		defer w.Close()
		for {
			e, err := w.Next(ctx, pollTimeout)
			if err != nil {
				return err
			}
			if len(e.Entries) > 0 {
				if done, err := visit(&e); done || err != nil {
					return err
				}
			}
			after = max(after, e.Revision)
		}
	})
}

// retry calls f until it returns nil or a non-retryable error, or ctx is done. A call waiting for a lock can just as
// well wait for a primary, and would lose its queue position if it failed.
func retry(ctx context.Context, f func() error) error {
	for {
		err := f()
		if err == nil || ctx.Err() != nil || !problem.CodeOf(err).Meaning().Retryable {
			return err
		}
		if err := wake.Sleep(ctx, retryDelay); err != nil {
			return err
		}
	}
}
