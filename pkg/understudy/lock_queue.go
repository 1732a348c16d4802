package understudy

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

const (
	// renewalsPerTTL is the least number of renewals within the time of the lease.
	renewalsPerTTL = 10
	// releaseTimeout is how long a caller waits for the release of a lock.
	releaseTimeout = 2 * time.Second
)

// holdSuffix ends the name of the second key of a contender with [LockAtLeast]. That key is created together with the
// first, so it is ahead of all later contenders. When the lock is acquired, it gets a lease of its own for that time,
// which is never renewed. So the lock stays taken even if this machine is lost, and no process has to wait for the end
// of that time.
const holdSuffix = "-hold"

// errGone means that a contender is certainly out of the queue, so that it is useless to try again.
var errGone = errors.New("its key or map was deleted, or its lease expired")

// contender is one call in the queue of a lock.
//
// The queue is the one that etcd's clients and package etcdapi use, so they can all compete for the same lock. Each
// contender has a lease, and under that lease the key NAME/LEASE, with the lease's id in hex. The key with the lowest
// revision of creation holds the lock. A contender leaves when its lease is revoked or expires. Each one watches only
// its predecessor, so a release wakes one contender and not all.
//
// The goroutine of the call owns it until acquire returns. If that has succeeded, no field changes any more. Otherwise
// it belongs to the goroutine that release starts.
type contender struct {
	lockOptions
	client *Client
	name   string
	start  time.Time // when the call began

	lease       kv.LeaseID // 0 until it is granted
	key         string
	created     kv.Revision // the revision that created key, and thus the position in the queue
	renewalSent instant     // when the last successful renewal, or the grant, was sent

	// These two say what release must undo after a call that has failed.
	pendingGrant    kv.ID // the id of a grant that may have been applied
	holdKeyDetached bool  // the second key may have its own lease
}

func (c *contender) now() instant {
	return instant{before: c.suspended(), at: time.Now(), suspended: c.suspended}
}

// renewInterval returns the time between two renewals. It does not grow with a long lease. A holder notices only at a
// renewal that its key was deleted, and the next holder is already running by then.
func (c *contender) renewInterval() time.Duration { return min(c.ttl, DefaultLockTTL) / renewalsPerTTL }

// prefix returns the prefix of all keys in the queue.
func (c *contender) prefix() string { return c.name + "/" }

// acquire joins the queue. It returns nil when the contender is the first, and its lease was renewed a moment ago.
// After an error the caller must call release.
func (c *contender) acquire(ctx context.Context) error {
	c.start = time.Now()
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(c.client.ctx, cancel)()

	err := c.join(waiting)
	if err == nil {
		err = c.awaitFirst(waiting)
	}
	if err == nil && c.atLeast > 0 {
		err = c.detachHoldKey(waiting)
	}
	switch {
	case c.client.ctx.Err() != nil:
		return fmt.Errorf("wait for lock %s: %w", kv.Quote(c.name), ErrClosed)
	case ctx.Err() != nil:
		return fmt.Errorf("wait for lock %s: %w", kv.Quote(c.name), ctx.Err())
	case err == nil:
		c.holdKeyDetached = false // It is meant to stay now.
	}
	return err
}

// grant asks for the contender's lease. If an earlier attempt was not answered, it gets the answer to that one.
func (c *contender) grant(ctx context.Context) error {
	grant := []kv.Op{{Kind: kv.OpGrant, TTL: c.ttl}}
	res, err := c.client.service.Txn(ctx, &kv.Txn{Map: c.client.id, ID: c.pendingGrant, Then: grant})
	if err != nil {
		if key := RetryKey(err); key != "" {
			c.pendingGrant, _ = kv.ParseKey(key) // The rerouter makes only valid keys.
		}
		return c.client.annotate(ctx, err)
	}
	c.lease = res.Op(0).Lease.ID
	return nil
}

// join gets a lease, and creates the contender's keys at the end of the queue.
func (c *contender) join(ctx context.Context) error {
	c.renewalSent = c.now()
	if err := c.grant(ctx); err != nil {
		return fmt.Errorf("request lock %s: %w", kv.Quote(c.name), err)
	}
	c.key = c.prefix() + strconv.FormatUint(uint64(c.lease), 16)
	puts := []kv.Op{{Kind: kv.OpPut, Key: c.key, Value: c.holder, Lease: c.lease}}
	if c.atLeast > 0 {
		puts = append(puts, kv.Op{Kind: kv.OpPut, Key: c.key + holdSuffix, Value: c.holder, Lease: c.lease})
	}
	// A write with a condition marks the lease as one of a lock, and the primary then adds a margin to its time. The
	// outcome of the condition needs no check: if nothing was written, the first renewal does not find the key.
	res, err := c.client.Txn(ctx, If(Absent(c.key)).Then(puts...))
	if err != nil {
		return fmt.Errorf("request lock %s: %w", kv.Quote(c.name), err)
	}
	c.created = res.Revision
	return nil
}

// detachHoldKey gives the second key its own lease: see holdSuffix.
func (c *contender) detachHoldKey(ctx context.Context) error {
	c.holdKeyDetached = true
	value := c.holder + ", with --hold " + c.atLeast.String()
	res, err := c.client.Txn(ctx, If(Present(c.key)).Then(PutFor(c.key+holdSuffix, []byte(value), c.atLeast)))
	switch {
	case err != nil:
		return fmt.Errorf("hold lock %s: %w", kv.Quote(c.name), err)
	case !res.Succeeded:
		return c.lostPositionError(errGone)
	}
	// The write may have waited for a failover, so the lease needs a fresh renewal.
	return c.awaitFirst(ctx)
}

// awaitFirst renews the lease until the contender is the first of the queue. It gives up if errors last for a whole
// TTL, even if the renewals succeed. A contender that cannot use the lock must not block those behind it.
func (c *contender) awaitFirst(ctx context.Context) error {
	lastSuccess := c.renewalSent
	for {
		nextRound := time.Now().Add(c.renewInterval())
		predecessor, revision, err := c.findPredecessor(ctx)
		// Do not begin on an old renewal: the lock's context could end before the next one is answered.
		if err == nil && predecessor == nil && time.Now().After(c.renewalSent.add(c.ttl/4)) {
			err = fmt.Errorf("responses are too slow for a TTL of %s", c.ttl)
		}
		if err == nil {
			lastSuccess = c.renewalSent
		}
		timedOut := c.wait > 0 && time.Since(c.start) >= c.wait
		if c.wait > 0 && c.wait < nextRound.Sub(c.start) {
			nextRound = c.start.Add(c.wait)
		}
		switch {
		case err == nil && predecessor == nil:
			return nil
		case errors.Is(err, errGone), err != nil && (timedOut || time.Since(lastSuccess.at) >= c.ttl):
			return c.lostPositionError(err)
		case err != nil:
			// Try again in the next round.
		case c.try || timedOut:
			return c.lockedError(predecessor)
		default:
			if c.onWait != nil {
				c.onWait(describePredecessor(predecessor))
				c.onWait = nil
			}
			if c.awaitDeletion(ctx, predecessor.Key, revision, nextRound) {
				continue
			}
		}
		if err := wake.Sleep(ctx, time.Until(nextRound)); err != nil {
			return err
		}
	}
}

func (c *contender) lostPositionError(cause error) error {
	code := problem.NoPrimary
	if problem.CodeOf(cause) == problem.NoSuchMap {
		code = problem.NoSuchMap
	}
	return newRequestError(problem.Errorf(code,
		"lost position in the queue for lock %s: %v", kv.Quote(c.name), cause))
}

// lockedError returns the error of a contender that does not wait any longer. It is not [ErrLocked] for a key without a
// lease. Such a key is a mistake that stays, and a caller that skips its work at ErrLocked would never report it.
func (c *contender) lockedError(predecessor *kv.Entry) error {
	state := "held"
	if c.wait > 0 {
		state = "still held after " + c.wait.String()
	}
	err := newRequestError(problem.Errorf(problem.PreconditionFailed,
		"lock %s is %s: %s", kv.Quote(c.name), state, describePredecessor(predecessor)))
	if predecessor.Lease != 0 {
		err.causes = append(err.causes, ErrLocked)
	}
	return err
}

// describePredecessor returns a text for the user about the key that is ahead in the queue.
func describePredecessor(e *kv.Entry) string {
	if e.Lease == 0 {
		return fmt.Sprintf("key %s has no lease and blocks the lock until it is deleted; "+
			"use a lock name that is not a prefix of data keys", kv.Quote(e.Key))
	}
	return fmt.Sprintf("%s is ahead in the queue with key %s",
		kv.Quote(cmp.Or(e.Value, "an etcd client")), kv.Quote(e.Key))
}

// findPredecessor renews the lease and reads the queue. It returns the key just ahead of the contender, or nil if the
// contender is the first, and the revision at which it read. The renewal counts only if the contender's own key is
// still in the queue. If it is not, the error is errGone.
//
// If a key ahead has no lease, findPredecessor returns that one, so that the messages name it.
func (c *contender) findPredecessor(ctx context.Context) (predecessor *kv.Entry, at kv.Revision, err error) {
	sent := c.now()
	if err := c.renew(ctx); err != nil {
		return nil, 0, err
	}
	queue := &kv.RangeRequest{Map: c.client.id, Key: c.prefix(), End: kv.PrefixEnd(c.prefix())}
	res, err := c.client.service.Range(ctx, queue)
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
			if e.Create >= c.created {
				continue
			}
			if predecessor == nil || e.Lease == 0 || (predecessor.Lease != 0 && e.Create > predecessor.Create) {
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
	w, err := c.client.service.Watch(ctx, &kv.WatchRequest{Map: c.client.id, Key: key, After: after})
	if err != nil {
		return false
	}
	defer w.Close()
	for {
		e, err := w.Next(ctx, c.ttl)
		if err != nil || slices.ContainsFunc(e.Entries, (*kv.Entry).Deleted) {
			return err == nil
		}
	}
}

// renew renews the lease once. It returns errGone if the lease has ended or no longer has the contender's key.
func (c *contender) renew(ctx context.Context) error {
	res, err := c.client.service.Lease(ctx, &kv.LeaseRequest{Map: c.client.id, ID: c.lease, Renew: true, Keys: true})
	switch {
	case problem.CodeOf(err) == problem.NoSuchMap:
		return fmt.Errorf("%w: %w", errGone, c.client.annotate(ctx, err))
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
	return code == problem.LeaseNotFound || code == problem.NoSuchMap
}

// release takes the contender out of the queue, and waits for that for at most releaseTimeout. After that it goes on
// in the background, until the client is closed and for at most MaxLockTTL. Leases do not end while there is no
// primary, so the key would otherwise block the lock for a whole TTL after the outage.
func (c *contender) release() error {
	if c.lease == 0 && c.pendingGrant.IsZero() {
		return nil
	}
	released := make(chan bool, 1)
	if !c.client.start(func() { released <- c.leaveWithRetry() }) {
		released <- false
	}
	select {
	case ok := <-released:
		if ok {
			return nil
		}
	case <-time.After(releaseTimeout):
	}
	return newRequestError(problem.Errorf(problem.NoPrimary,
		"release of lock %s was not confirmed: it will expire with its %s lease", kv.Quote(c.name), c.ttl))
}

// leaveWithRetry repeats leave through an outage, and reports whether it has succeeded.
func (c *contender) leaveWithRetry() bool {
	ctx, cancel := context.WithTimeout(c.client.ctx, MaxLockTTL)
	defer cancel()
	for {
		err := c.leave(ctx)
		if err == nil || c.isGone(err) {
			return true
		}
		code := problem.CodeOf(err)
		outage := code == problem.NoPrimary || code == problem.Overloaded || code == problem.OutcomeUnknown
		if !outage || wake.Sleep(ctx, c.renewInterval()) != nil {
			return false
		}
	}
}

// leave revokes the lease, which deletes its keys. A put that is still under way then fails, because it needs the
// lease or the first key. That is why a detached second key is deleted afterwards, and not before.
func (c *contender) leave(ctx context.Context) error {
	if c.lease == 0 {
		if err := c.grant(ctx); err != nil {
			return err
		}
	}
	_, err := c.client.Txn(ctx, kv.Txn{Then: []kv.Op{{Kind: kv.OpRevoke, Lease: c.lease}}})
	if c.holdKeyDetached && (err == nil || c.isGone(err)) {
		_, err = c.client.Txn(ctx, kv.Txn{Then: []kv.Op{Delete(c.key + holdSuffix)}})
	}
	return err
}
