package etcdapi

import (
	"cmp"
	"context"
	"strconv"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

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
