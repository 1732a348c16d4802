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
	// renewalsPerTTL is the minimum number of renewals per lease TTL.
	renewalsPerTTL = 10
	// releaseTimeout limits how long a caller waits for a lock to be released.
	releaseTimeout = 2 * time.Second
)

// holdSuffix is the suffix of the hold key, a second key used to implement [LockAtLeast]. It is created together with
// the contender's main key, so it precedes all later contenders. On acquisition it is moved to its own lease, whose TTL
// is the minimum hold time and which is never renewed. The lock thus remains held even if this machine fails, and no
// process has to wait for that time to elapse.
const holdSuffix = "-hold"

// errPositionLost indicates that a contender has definitely lost its place in the queue, so retrying is pointless.
var errPositionLost = errors.New("its key or map was deleted, or its lease expired")

// contender represents one call waiting in a lock's queue.
//
// The queue uses the same layout as etcd clients and package etcdapi, so all of them can compete for the same lock.
// Each contender has a lease with the attached key NAME/LEASE, where LEASE is the lease ID in hex. The key with the
// lowest create revision holds the lock. A contender leaves the queue when its lease is revoked or expires. Each
// contender watches only its predecessor, so a release wakes one contender instead of a thundering herd.
//
// The calling goroutine owns the contender until acquire returns. On success, it becomes immutable. On failure,
// ownership passes to the goroutine started by release.
type contender struct {
	lockOptions
	client *Client
	name   string
	start  time.Time // when the call started

	lease         kv.LeaseID // 0 until granted
	key           string
	createRev     kv.Revision // key's create revision, which determines the queue position
	renewalSentAt instant     // when the grant or last successful renewal was sent

	// State that release must roll back after a failed call.
	pendingGrant    kv.ID // ID of a grant whose outcome is unknown
	holdKeyDetached bool  // the hold key may have its own lease
}

func (c *contender) now() instant {
	return instant{suspendedBase: c.suspended(), at: time.Now(), suspended: c.suspended}
}

// renewInterval returns the interval between renewals. It is capped for long leases, because a holder detects the
// deletion of its key only when it renews, by which time the next holder is already running.
func (c *contender) renewInterval() time.Duration { return min(c.ttl, DefaultLockTTL) / renewalsPerTTL }

// prefix returns the prefix of all keys in the queue.
func (c *contender) prefix() string { return c.name + "/" }

// acquire joins the queue and returns nil once the contender is at the head with a freshly renewed lease. On error, the
// caller must call release.
func (c *contender) acquire(ctx context.Context) error {
	c.start = time.Now()
	waitCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(c.client.ctx, cancel)()

	err := c.joinAndWait(waitCtx)
	switch {
	case c.client.ctx.Err() != nil:
		return fmt.Errorf("wait for lock %s: %w", kv.Quote(c.name), ErrClosed)
	case ctx.Err() != nil:
		return fmt.Errorf("wait for lock %s: %w", kv.Quote(c.name), ctx.Err())
	case err == nil:
		c.holdKeyDetached = false // The hold key must now survive the release.
	}
	return err
}

func (c *contender) joinAndWait(ctx context.Context) error {
	if err := c.join(ctx); err != nil {
		return err
	}
	if err := c.awaitFirst(ctx); err != nil {
		return err
	}
	if c.minHold > 0 {
		return c.detachHoldKey(ctx)
	}
	return nil
}

// grant requests the contender's lease. If the outcome of an earlier attempt is unknown, it retries that attempt with
// the same ID.
func (c *contender) grant(ctx context.Context) error {
	grant := []kv.Op{{Kind: kv.OpGrant, TTL: c.ttl}}
	res, err := c.client.service.Txn(ctx, &kv.Txn{Map: c.client.id, ID: c.pendingGrant, Then: grant})
	if err != nil {
		if key := RetryKey(err); key != "" {
			c.pendingGrant, _ = kv.ParseKey(key) // The router generates only valid keys.
		}
		return c.client.annotate(ctx, err)
	}
	c.lease = res.Op(0).Lease.ID
	return nil
}

// join obtains a lease and creates the contender's keys at the tail of the queue.
func (c *contender) join(ctx context.Context) error {
	c.renewalSentAt = c.now()
	if err := c.grant(ctx); err != nil {
		return fmt.Errorf("request lock %s: %w", kv.Quote(c.name), err)
	}
	c.key = c.prefix() + strconv.FormatUint(uint64(c.lease), 16)
	puts := []kv.Op{{Kind: kv.OpPut, Key: c.key, Value: c.holder, Lease: c.lease}}
	if c.minHold > 0 {
		puts = append(puts, kv.Op{Kind: kv.OpPut, Key: c.key + holdSuffix, Value: c.holder, Lease: c.lease})
	}
	// A conditional write marks the lease as a lock lease, which makes the primary add a margin to its TTL. The
	// condition's outcome need not be checked: if nothing was written, the first renewal will not find the key.
	res, err := c.client.Txn(ctx, If(Absent(c.key)).Then(puts...))
	if err != nil {
		return fmt.Errorf("request lock %s: %w", kv.Quote(c.name), err)
	}
	c.createRev = res.Revision
	return nil
}

// detachHoldKey moves the hold key to its own lease. See holdSuffix.
func (c *contender) detachHoldKey(ctx context.Context) error {
	c.holdKeyDetached = true
	value := c.holder + ", with --hold " + c.minHold.String()
	res, err := c.client.Txn(ctx, If(Present(c.key)).Then(PutFor(c.key+holdSuffix, []byte(value), c.minHold)))
	switch {
	case err != nil:
		return fmt.Errorf("hold lock %s: %w", kv.Quote(c.name), err)
	case !res.Succeeded:
		return c.lostPositionError(errPositionLost)
	}
	// A failover may have delayed the write, so renew the lease again.
	return c.awaitFirst(ctx)
}

// awaitFirst renews the lease until the contender reaches the head of the queue. It gives up if errors persist for a
// full TTL, even if renewals succeed, because a contender that cannot use the lock must not block those behind it.
func (c *contender) awaitFirst(ctx context.Context) error {
	lastSuccess := c.renewalSentAt
	for {
		nextAttempt := time.Now().Add(c.renewInterval())
		predecessor, revision, err := c.findPredecessor(ctx)
		// Require a recent renewal. Otherwise the lock's context could be canceled before the next renewal completes.
		// The renewal and the read took two round trips, and the next renewal must fit a third into half of the TTL.
		if err == nil && predecessor == nil && time.Now().After(c.renewalSentAt.add(c.ttl/3)) {
			err = fmt.Errorf("responses are too slow for a TTL of %s", c.ttl)
		}
		if err == nil {
			lastSuccess = c.renewalSentAt
		}
		timedOut := c.wait > 0 && time.Since(c.start) >= c.wait
		if c.wait > 0 && c.wait < nextAttempt.Sub(c.start) {
			nextAttempt = c.start.Add(c.wait)
		}
		switch {
		case err == nil && predecessor == nil:
			return nil
		case errors.Is(err, errPositionLost), err != nil && (timedOut || time.Since(lastSuccess.at) >= c.ttl):
			return c.lostPositionError(err)
		case err != nil:
			// Retry in the next round.
		case c.try || timedOut:
			return c.lockedError(predecessor)
		default:
			if c.onWait != nil {
				c.onWait(describePredecessor(predecessor))
				c.onWait = nil
			}
			if c.awaitDeletion(ctx, predecessor.Key, revision, nextAttempt) {
				continue
			}
		}
		if err := wake.Sleep(ctx, time.Until(nextAttempt)); err != nil {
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

// lockedError returns the error for a contender that has stopped waiting. It does not match [ErrLocked] if the blocking
// key has no lease. Such a key is a mistake that never clears itself, and a caller that skips its work on ErrLocked
// would never report it.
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

// describePredecessor returns a user-facing description of the key ahead in the queue.
func describePredecessor(e *kv.Entry) string {
	if e.Lease == 0 {
		return fmt.Sprintf("key %s has no lease and blocks the lock until it is deleted; "+
			"use a lock name that is not a prefix of data keys", kv.Quote(e.Key))
	}
	return fmt.Sprintf("%s is ahead in the queue with key %s",
		kv.Quote(cmp.Or(e.Value, "an etcd client")), kv.Quote(e.Key))
}

// findPredecessor renews the lease and reads the queue. It returns the entry directly ahead of the contender, or nil if
// the contender is at the head, along with the revision of the read. The renewal is recorded only if the contender's
// own key is still queued; otherwise the error is errPositionLost.
//
// A preceding key without a lease is returned in preference to others, so that messages identify it.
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
			return nil, 0, errPositionLost
		case len(entries) == 0:
			c.renewalSentAt = sent
			return predecessor, res.Revision, nil
		}
		for _, e := range entries {
			if e.Key == c.key {
				// A forced failover or restore may have changed the key's queue position.
				foundOwnKey = e.Create == c.createRev
			}
			if e.Create >= c.createRev {
				continue
			}
			if predecessor == nil || e.Lease == 0 || (predecessor.Lease != 0 && e.Create > predecessor.Create) {
				predecessor = e
			}
		}
	}
}

// awaitDeletion watches key from the given revision and reports whether it is deleted before deadline. It returns false
// on error, because the caller rereads the queue in any case.
func (c *contender) awaitDeletion(ctx context.Context, key string, after kv.Revision, deadline time.Time) bool {
	ctx, cancel := context.WithDeadline(ctx, deadline)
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

// renew renews the lease once. It returns errPositionLost if the lease no longer exists or the contender's key is no
// longer attached to it.
func (c *contender) renew(ctx context.Context) error {
	res, err := c.client.service.Lease(ctx, &kv.LeaseRequest{Map: c.client.id, ID: c.lease, Renew: true, Keys: true})
	switch {
	case problem.CodeOf(err) == problem.NoSuchMap:
		return fmt.Errorf("%w: %w", errPositionLost, c.client.annotate(ctx, err))
	case c.isLeaseOrMapMissing(err):
		return errPositionLost
	case err != nil:
		return err
	case len(res.Leases) == 0 || !slices.Contains(res.Leases[0].Keys, c.key):
		return errPositionLost
	}
	return nil
}

// isLeaseOrMapMissing reports whether err indicates that the lease or its map no longer exists.
func (c *contender) isLeaseOrMapMissing(err error) bool {
	code := problem.CodeOf(err)
	return code == problem.LeaseNotFound || code == problem.NoSuchMap
}

// release removes the contender from the queue, waiting up to releaseTimeout. It then continues in the background until
// the client is closed or MaxLockTTL elapses. Leases do not expire while there is no primary, so the key would
// otherwise block the lock for a full TTL after the outage.
func (c *contender) release() error {
	if c.lease == 0 && c.pendingGrant.IsZero() {
		return nil
	}
	released := make(chan bool, 1)
	if !c.client.cluster.Go(func() { released <- c.leaveWithRetry() }) {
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

// leaveWithRetry retries leave throughout an outage and reports whether it succeeded.
func (c *contender) leaveWithRetry() bool {
	ctx, cancel := context.WithTimeout(c.client.ctx, MaxLockTTL)
	defer cancel()
	for {
		err := c.leave(ctx)
		if err == nil || c.isLeaseOrMapMissing(err) {
			return true
		}
		code := problem.CodeOf(err)
		outage := code == problem.NoPrimary || code == problem.Overloaded || code == problem.OutcomeUnknown
		if !outage || wake.Sleep(ctx, c.renewInterval()) != nil {
			return false
		}
	}
}

// leave revokes the lease, which deletes its keys. Any put still in flight then fails, because it depends on the lease
// or the main key. A detached hold key must therefore be deleted after the revocation, not before.
func (c *contender) leave(ctx context.Context) error {
	if c.lease == 0 {
		if err := c.grant(ctx); err != nil {
			return err
		}
	}
	_, err := c.client.Txn(ctx, kv.Txn{Then: []kv.Op{{Kind: kv.OpRevoke, Lease: c.lease}}})
	if c.holdKeyDetached && (err == nil || c.isLeaseOrMapMissing(err)) {
		_, err = c.client.Txn(ctx, kv.Txn{Then: []kv.Op{Delete(c.key + holdSuffix)}})
	}
	return err
}
