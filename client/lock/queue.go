package lock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
)

// holdSuffix ends the name of the second key of a contender with a Hold. That key is created together with the first,
// so it is ahead of all later contenders. Just before the command starts, it gets a lease of its own for the time of
// Hold, which is never renewed. So the lock stays taken even if this machine is lost, and no process has to wait for
// the end of that time.
const holdSuffix = "-hold"

// errGone means that a contender is certainly out of the queue, so that it is useless to try again.
var errGone = errors.New("its key was deleted, its lease has ended, or its map was dropped")

// contender is one process in the queue of a lock.
//
// The queue is the one that etcd's clients and package etcdapi use, so they can all compete for the same lock. Each
// contender has a lease, and under that lease the key NAME/LEASE, with the lease's id in hex. The key with the lowest
// revision of creation holds the lock. A contender leaves when its lease is revoked or expires. Each one watches only
// its predecessor, so a release wakes one contender and not all.
type contender struct {
	Options
	lease       kv.LeaseID // 0 until it is granted
	key         string
	created     kv.Revision // the revision that created key, and thus the position in the queue
	renewalSent time.Time   // when the last successful renewal, or the grant, was sent
}

// prefix returns the prefix of all keys in the queue.
func (c *contender) prefix() string { return c.Name + "/" }

// acquire joins the queue. It returns nil when the contender is the first, and its lease was renewed a moment ago.
func (c *contender) acquire(ctx context.Context) error {
	if err := c.join(ctx); err != nil {
		return err
	}
	if err := c.awaitFirst(ctx); err != nil || c.Hold == 0 {
		return err
	}
	value := c.Holder + ", with -hold " + c.Hold.String()
	put := kv.Op{Kind: kv.OpPut, Key: c.key + holdSuffix, Value: value, TTL: c.Hold}
	res, err := c.Service.Txn(ctx, &kv.Txn{Map: c.Map, If: []kv.Cond{kv.Exists(c.key)}, Then: []kv.Op{put}})
	switch {
	case err != nil:
		return fmt.Errorf("hold the lock %s: %w", kv.Quote(c.Name), err)
	case !res.Succeeded:
		return c.notStartedError(errGone)
	}
	// The write may have waited for a failover, so the lease needs a fresh renewal.
	return c.awaitFirst(ctx)
}

// join gets a lease, and creates the contender's keys at the end of the queue.
func (c *contender) join(ctx context.Context) error {
	c.renewalSent = time.Now()
	res, err := c.Service.Txn(ctx, &kv.Txn{Map: c.Map, Then: []kv.Op{{Kind: kv.OpGrant, TTL: c.TTL}}})
	if err != nil {
		return fmt.Errorf("ask for the lock %s: %w", kv.Quote(c.Name), err)
	}
	c.lease = res.Op(0).Lease.ID
	c.key = c.prefix() + strconv.FormatUint(uint64(c.lease), 16)
	puts := []kv.Op{{Kind: kv.OpPut, Key: c.key, Value: c.Holder, Lease: c.lease}}
	if c.Hold > 0 {
		puts = append(puts, kv.Op{Kind: kv.OpPut, Key: c.key + holdSuffix, Value: c.Holder, Lease: c.lease})
	}
	// A write with a condition marks the lease as one of a lock, and the primary then adds a margin to its time. The
	// outcome of the condition needs no check: if nothing was written, the first renewal does not find the key.
	res, err = c.Service.Txn(ctx, &kv.Txn{Map: c.Map, If: []kv.Cond{kv.Absent(c.key)}, Then: puts})
	if err != nil {
		return fmt.Errorf("ask for the lock %s: %w", kv.Quote(c.Name), err)
	}
	c.created = res.Revision
	return nil
}

// awaitFirst renews the lease until the contender is the first of the queue. It gives up if errors last for a whole
// TTL, even if the renewals succeed. A contender that cannot start its command must not block those behind it.
func (c *contender) awaitFirst(ctx context.Context) error {
	announced := false
	lastSuccess := c.renewalSent
	for {
		nextRenewal := time.Now().Add(c.renewInterval())
		predecessor, revision, err := c.findPredecessor(ctx)
		// Do not start the command on an old renewal: SIGTERM could come before the next one is answered.
		if err == nil && predecessor == nil && time.Since(c.renewalSent) > c.TTL/4 {
			err = errors.New("the answers take too long for this -ttl")
		}
		if err == nil {
			lastSuccess = c.renewalSent
		}
		switch {
		case err == nil && predecessor == nil:
			return nil
		case errors.Is(err, errGone), err != nil && time.Since(lastSuccess) >= c.TTL:
			return c.notStartedError(err)
		case err != nil:
			// Try again at the next renewal.
		case c.NoWait:
			return problem.Errorf(problem.PreconditionFailed,
				"the lock %s is taken, so the command was not started: %s",
				kv.Quote(c.Name), describePredecessor(predecessor))
		default:
			if !announced {
				announced = true
				c.Notify(fmt.Sprintf("waiting for the lock %s: %s", kv.Quote(c.Name), describePredecessor(predecessor)))
			}
			if c.awaitDeletion(ctx, predecessor.Key, revision, nextRenewal) {
				continue
			}
		}
		if err := wake.Sleep(ctx, time.Until(nextRenewal)); err != nil {
			return err
		}
	}
}

func (c *contender) notStartedError(cause error) error {
	return problem.Errorf(problem.NoPrimary,
		"the place in the queue for the lock %s was lost, so the command was not started: %v", kv.Quote(c.Name), cause)
}

// describePredecessor returns a text for the user about the key that is ahead in the queue.
func describePredecessor(e *kv.Entry) string {
	if e.Lease == 0 {
		return fmt.Sprintf("the key %s has no lease, and counts as a holder until it is deleted; "+
			"use a name under which there is no data", kv.Quote(e.Key))
	}
	return fmt.Sprintf("%s is ahead, with the key %s",
		kv.Quote(cmp.Or(e.Value, "a client of etcd")), kv.Quote(e.Key))
}

// findPredecessor renews the lease and reads the queue. It returns the key just ahead of the contender, or nil if the
// contender is the first, and the revision at which it read. The renewal counts only if the contender's own key is
// still in the queue. If it is not, the error is errGone.
func (c *contender) findPredecessor(ctx context.Context) (predecessor *kv.Entry, at kv.Revision, err error) {
	sent := time.Now()
	if err := c.renew(ctx); err != nil {
		return nil, 0, err
	}
	res, err := c.Service.Range(ctx, &kv.RangeRequest{Map: c.Map, Key: c.prefix(), End: kv.PrefixEnd(c.prefix())})
	if err != nil {
		return nil, 0, err
	}
	defer res.Close()
	foundOwnKey := false
	for {
		entries, err := res.Next(ctx)
		switch {
		case err != nil:
			return nil, 0, err
		case len(entries) == 0 && !foundOwnKey:
			return nil, 0, errGone
		case len(entries) == 0:
			c.renewalSent = sent
			return predecessor, res.Revision, nil
		}
		for _, e := range entries {
			if e.Key == c.key {
				// After a forced takeover or a restore, the key may have another position in the queue.
				foundOwnKey = e.Create == c.created
			}
			if e.Create < c.created && (predecessor == nil || e.Create > predecessor.Create) {
				predecessor = e
			}
		}
	}
}

// awaitDeletion watches a key from the given revision on, and reports whether it is deleted before the time until. It
// returns false after an error, because the caller reads the queue again in any case.
func (c *contender) awaitDeletion(ctx context.Context, key string, after kv.Revision, until time.Time) bool {
	ctx, cancel := context.WithDeadline(ctx, until)
	defer cancel()
	w, err := c.Service.Watch(ctx, &kv.WatchRequest{Map: c.Map, Key: key, After: after})
	if err != nil {
		return false
	}
	defer w.Close()
	for {
		e, err := w.Next(ctx, c.TTL)
		if err != nil || slices.ContainsFunc(e.Entries, (*kv.Entry).Deleted) {
			return err == nil
		}
	}
}

// renew renews the lease once. It returns errGone if the lease has ended or no longer has the contender's key.
func (c *contender) renew(ctx context.Context) error {
	res, err := c.Service.Lease(ctx, &kv.LeaseRequest{Map: c.Map, ID: c.lease, Renew: true, Keys: true})
	switch {
	case c.isGone(err):
		return errGone
	case err != nil:
		return err
	case len(res.Leases) == 0 || !slices.Contains(res.Leases[0].Keys, c.key):
		return errGone
	}
	return nil
}

// isGone reports whether a request has failed because the lease or its whole map no longer exists.
func (c *contender) isGone(err error) bool {
	code := problem.CodeOf(err)
	return code == problem.LeaseNotFound || code == problem.NotFound || (err != nil && c.Dropped(c.Map))
}

// release revokes the lease, which takes the contender out of the queue. It does so even if ctx has ended.
func (c *contender) release(ctx context.Context) {
	if c.lease == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()
	_, err := c.Service.Txn(ctx, &kv.Txn{Map: c.Map, Then: []kv.Op{{Kind: kv.OpRevoke, Lease: c.lease}}})
	if err != nil && !c.isGone(err) {
		c.Notify(fmt.Sprintf("the release of the lock %s was not confirmed: it ends with its lease of %s",
			kv.Quote(c.Name), c.TTL))
	}
}
