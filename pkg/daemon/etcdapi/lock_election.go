package etcdapi

import (
	"cmp"
	"context"
	"strconv"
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
)

// A lock and an election are a queue of keys, as those of etcd's Go client are: each lease has the
// key name/lease, with the lease in hex. The key that was created first has the lock, or leads.

const (
	// ownTTL is the time of the lease that callers without one get, in seconds.
	ownTTL = 60
	// leaveWait is how long a call tries to leave its queue after its client has given up. After
	// that, the key lasts as long as its lease.
	leaveWait = 3 * time.Second
)

// These have etcd's texts.
var (
	errExpired   = status.Error(codes.Unknown, "mutex: session is expired")
	errNotLeader = status.Error(codes.Unknown, "election: not leader")
	errNoneLeads = status.Error(codes.Unknown, "election: no leader")
	errNoClaim   = status.Error(codes.Unknown, `"leader" field must be provided`)
)

// queueService is etcd's services Lock and Election. It builds them from keys and leases.
type queueService struct {
	*API
	lockpb.UnimplementedLockServer
	electionpb.UnimplementedElectionServer

	keys   kvService
	leases leaseService
}

// Lock implements [lockpb.LockServer].
func (a queueService) Lock(ctx context.Context, r *lockpb.LockRequest) (*lockpb.LockResponse, error) {
	c, h, err := a.acquire(ctx, r.Name, r.Lease, nil)
	if err != nil {
		return nil, err
	}
	return &lockpb.LockResponse{Header: h, Key: []byte(c.key)}, nil
}

// Unlock implements [lockpb.LockServer].
func (a queueService) Unlock(ctx context.Context, r *lockpb.UnlockRequest) (*lockpb.UnlockResponse, error) {
	res, err := a.keys.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: r.Key})
	if err != nil {
		return nil, err
	}
	return &lockpb.UnlockResponse{Header: res.Header}, nil
}

// Campaign implements [electionpb.ElectionServer].
func (a queueService) Campaign(ctx context.Context, r *electionpb.CampaignRequest) (*electionpb.CampaignResponse, error) {
	value := r.Value
	r.Value = nil // it may be large, and the call may wait for long
	c, h, err := a.acquire(ctx, r.Name, r.Lease, value)
	if err != nil {
		return nil, err
	}
	return &electionpb.CampaignResponse{Header: h, Leader: &electionpb.LeaderKey{Name: r.Name, Key: []byte(c.key), Rev: int64(c.created), Lease: c.lease}}, nil
}

// Proclaim implements [electionpb.ElectionServer].
func (a queueService) Proclaim(ctx context.Context, r *electionpb.ProclaimRequest) (*electionpb.ProclaimResponse, error) {
	if r.Leader == nil {
		return nil, errNoClaim
	}
	lease, err := a.leaseOr(ctx, r.Leader.Lease)
	if err != nil {
		return nil, err
	}
	put := &pb.PutRequest{Key: r.Leader.Key, Value: r.Value, Lease: lease}
	res, err := a.keys.Txn(ctx, ofLeader(r.Leader, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}))
	if err != nil {
		return nil, err
	}
	if !res.Succeeded {
		return nil, errNotLeader
	}
	return &electionpb.ProclaimResponse{Header: res.Header}, nil
}

// Resign implements [electionpb.ElectionServer]. It is no error if the caller does not lead.
func (a queueService) Resign(ctx context.Context, r *electionpb.ResignRequest) (*electionpb.ResignResponse, error) {
	if r.Leader == nil {
		return nil, errNoClaim
	}
	deletion := &pb.DeleteRangeRequest{Key: r.Leader.Key}
	res, err := a.keys.Txn(ctx, ofLeader(r.Leader, &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}}))
	if err != nil {
		return nil, err
	}
	return &electionpb.ResignResponse{Header: res.Header}, nil
}

// ofLeader returns an operation on the key of a leader, if it is still that key.
func ofLeader(l *electionpb.LeaderKey, op *pb.RequestOp) *pb.TxnRequest {
	same := &pb.Compare{Key: l.Key, Target: pb.Compare_CREATE, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: l.Rev}}
	return &pb.TxnRequest{Compare: []*pb.Compare{same}, Success: []*pb.RequestOp{op}}
}

// Leader implements [electionpb.ElectionServer].
func (a queueService) Leader(ctx context.Context, r *electionpb.LeaderRequest) (*electionpb.LeaderResponse, error) {
	ctx, leave, err := a.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	first, at, err := a.first(ctx, queueOf(r.Name), 0)
	switch {
	case err != nil:
		return nil, errorOf(err)
	case first == nil:
		return nil, errNoneLeads
	}
	return &electionpb.LeaderResponse{Header: a.header(at), Kv: keyValue(first)}, nil
}

// first returns the oldest entry of a queue, or nil, and the revision of the state.
func (a queueService) first(ctx context.Context, queue string, at kv.Revision) (first *kv.Entry, _ kv.Revision, err error) {
	at, err = a.each(ctx, queue, at, func(e *kv.Entry) {
		if first == nil || e.Create < first.Create {
			first = e
		}
	})
	return first, at, err
}

// Observe implements [electionpb.ElectionServer]. It sends each value of each leader, beginning
// with the present one.
func (a queueService) Observe(r *electionpb.LeaderRequest, out grpc.ServerStreamingServer[electionpb.LeaderResponse]) error {
	ctx, leave, err := a.enterWaiting(out.Context(), false)
	if err != nil {
		return err
	}
	defer leave()
	send := func(e *kv.Entry, at kv.Revision) error {
		defer time.AfterFunc(sendTimeout, func() { abort(ctx) }).Stop()
		return out.Send(&electionpb.LeaderResponse{Header: a.header(at), Kv: keyValue(e)})
	}
	queue, at := queueOf(r.Name), kv.Revision(0)
	for {
		at, err = a.observe(ctx, queue, at, send)
		switch {
		case problem.CodeOf(err) == problem.Compacted:
			at = 0
		case a.endingOf(ctx).Err() != nil:
			return rpctypes.ErrGRPCStopped
		case err != nil:
			return errorOf(err)
		}
	}
}

// observe sends what the leader of a revision proclaims, until there is another. It returns the
// revision at which that is so.
func (a queueService) observe(ctx context.Context, queue string, at kv.Revision, send func(*kv.Entry, kv.Revision) error) (next kv.Revision, err error) {
	var first *kv.Entry
	var now kv.Revision
	err = persist(ctx, func() (err error) {
		first, now, err = a.first(ctx, queue, at)
		return err
	})
	if err != nil {
		return 0, err
	}
	if first == nil {
		err = a.changes(ctx, queue, kv.PrefixEnd(queue), now, func(e *kv.Event) (bool, error) {
			next = e.Revision
			return true, nil
		})
		return next, err
	}
	if err := send(first, now); err != nil {
		return 0, err
	}
	err = a.changes(ctx, first.Key, "", now, func(e *kv.Event) (bool, error) {
		next = e.Revision
		if e.Entries[0].Deleted() {
			return true, nil
		}
		return false, send(e.Entries[0], e.Revision)
	})
	return next, err
}

// claim is the key of a call in a queue.
type claim struct {
	queue   string // the prefix of all its keys
	key     string
	lease   int64
	created kv.Revision
	written kv.Revision // by this call
}

// queueOf returns the prefix of a queue's keys.
func queueOf(name []byte) string { return string(name) + "/" }

// acquire puts a key into a queue, and waits until it is the first. If the call ends before, the
// key is deleted.
func (a queueService) acquire(ctx context.Context, name []byte, lease int64, value []byte) (*claim, *pb.ResponseHeader, error) {
	ctx, leave, err := a.enterWaiting(ctx, true)
	if err != nil {
		return nil, nil, err
	}
	defer leave()
	// A key that was written must be known, so that it can be deleted.
	late, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(leaveWait, cancel) })()
	c, err := a.claim(ctx, late, name, lease, value)
	if err == nil {
		var at kv.Revision
		if at, err = a.await(ctx, c); err == nil {
			return c, a.header(at), nil
		}
		// Not if another call with the same lease has written the key: a client that gave up may have
		// asked again, even elsewhere. If this fails, the key ends with its lease.
		_, _ = a.opts.Service.Txn(late, &kv.Txn{If: []kv.Cond{unchanged(c.key, c.written)}, Then: []kv.Op{{Kind: kv.OpDelete, Key: c.key}}})
	}
	if a.endingOf(ctx).Err() != nil {
		err = rpctypes.ErrGRPCStopped
	}
	return nil, nil, errorOf(err)
}

// claim writes the key of a lease into a queue, and knows the outcome even after ctx has ended, until
// late does. If the key is there already, it keeps its place. But it is written again: so calls with
// the same lease see which of them is the newest.
func (a queueService) claim(ctx, late context.Context, name []byte, lease int64, value []byte) (*claim, error) {
	lease, err := a.leaseOr(late, lease)
	if err != nil {
		return nil, err
	}
	c := &claim{queue: queueOf(name), lease: lease}
	c.key = c.queue + strconv.FormatInt(lease, 16)
	put, err := putOf(&pb.PutRequest{Key: []byte(c.key), Value: value, Lease: lease})
	if err != nil {
		return nil, err
	}
	own := &kv.Entry{} // the present key
	for {
		// By the condition, the map also sees that a lock hangs on the lease.
		res, err := a.opts.Service.Txn(late, &kv.Txn{If: []kv.Cond{unchanged(c.key, own.Mod)}, Then: []kv.Op{put}})
		if err != nil {
			return nil, err
		}
		if res.Succeeded {
			c.created, c.written = cmp.Or(own.Create, res.Revision), res.Revision
			return c, nil
		}
		found, err := a.opts.Service.Range(late, &kv.RangeRequest{Key: c.key})
		switch {
		case err != nil:
			return nil, err
		case ctx.Err() != nil:
			return nil, ctx.Err() // a newer call may have written the key
		}
		found.Close()
		if own = (&kv.Entry{}); len(found.Entries) > 0 {
			own = found.Entries[0]
		}
	}
}

// unchanged returns the condition that a key was last written at a revision; 0: it does not exist.
func unchanged(key string, at kv.Revision) kv.Cond {
	return kv.Cond{Key: key, Target: kv.TargetMod, Numbers: []uint64{uint64(at)}}
}

// leaseOr returns a lease, or grants one if it is 0.
func (a queueService) leaseOr(ctx context.Context, lease int64) (int64, error) {
	if lease != 0 {
		return lease, nil
	}
	res, err := a.leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: ownTTL})
	if err != nil {
		return 0, err
	}
	return res.ID, nil
}

// await waits until a claim is the oldest of its queue, and returns a revision at which it was.
func (a queueService) await(ctx context.Context, c *claim) (at kv.Revision, err error) {
	for {
		var before *kv.Entry // the youngest that is older
		there := false
		err := persist(ctx, func() (err error) {
			before, there = nil, false
			at, err = a.each(ctx, c.queue, 0, func(e *kv.Entry) {
				there = there || e.Key == c.key && e.Create == c.created
				if e.Create < c.created && (before == nil || e.Create > before.Create) {
					before = e
				}
			})
			return err
		})
		switch {
		case err != nil:
			return 0, err
		case !there:
			return 0, errExpired
		case before == nil:
			return at, nil
		}
		err = a.changes(ctx, before.Key, "", at, func(e *kv.Event) (bool, error) { return e.Entries[0].Deleted(), nil })
		if err != nil && problem.CodeOf(err) != problem.Compacted {
			return 0, err
		}
	}
}

// each reads the entries of a queue at a revision; 0: the present state. It returns the revision.
func (a queueService) each(ctx context.Context, queue string, at kv.Revision, take func(*kv.Entry)) (kv.Revision, error) {
	res, err := a.opts.Service.Range(ctx, &kv.RangeRequest{Key: queue, End: kv.PrefixEnd(queue), At: at})
	if err != nil {
		return 0, err
	}
	defer res.Close()
	if at == 0 {
		at = res.Revision
	}
	for {
		entries, err := res.Next(ctx)
		if err != nil || len(entries) == 0 {
			return at, err
		}
		for _, e := range entries {
			take(e)
		}
	}
}

// changes calls take with each change of a range after a revision, until it returns true or an error.
func (a queueService) changes(ctx context.Context, key, end string, after kv.Revision, take func(*kv.Event) (bool, error)) error {
	return persist(ctx, func() error {
		w, err := a.opts.Service.Watch(ctx, &kv.WatchRequest{Key: key, End: end, After: after})
		if err != nil {
			return err
		}
		defer w.Close()
		for {
			e, err := w.Next(ctx, quiet)
			if err != nil {
				return err
			}
			if len(e.Entries) > 0 {
				if done, err := take(&e); done || err != nil {
					return err
				}
			}
			after = max(after, e.Revision)
		}
	})
}

// persist repeats f while there is no primary: a call that waits for its turn can wait for that, too.
func persist(ctx context.Context, f func() error) error {
	for {
		err := f()
		if err == nil || ctx.Err() != nil || !problem.CodeOf(err).Meaning().Retryable {
			return err
		}
		select {
		case <-time.After(quiet):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
