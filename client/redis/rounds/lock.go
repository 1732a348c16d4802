package rounds

import (
	"context"
	"sync/atomic"
	"time"

	"understudy.example/client/redis/rounds/retry"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/routing"
)

// The write lock stops all other Redis writes to a map, as every script does on Redis. A round takes it for a wide program
// (wide.go), or for a batch that conflicts on more keys than it may have intents. In a full map that is any key, because
// only the lock is exempt from the memory limits.
//
// The lock is one key with a TTL, which its holder renews. Every other write is conditional on its absence, and the
// holder's commit on its revision, which is a fencing token. A holder that stalls therefore loses only its own work.
// Other protocols, expiry and the sweeper ignore the lock.
const (
	// lockTTL is how long other writers wait for a dead proxy, and maxLockTime how long for a live one.
	lockTTL     = 2 * time.Second
	maxLockTime = 20 * time.Second

	// lockPollInterval is how often a waiting writer looks at the lock.
	lockPollInterval = 5 * time.Millisecond
	// LockRetryDelay is the pause before a write that the lock has rejected is tried again.
	LockRetryDelay = 20 * time.Millisecond
	// lockYieldTime is how long a proxy lets others write before it takes the lock again.
	lockYieldTime = 50 * time.Millisecond
	// lockPenalty replaces lockYieldTime if the program has failed, so that a client's retries cannot stop the map.
	lockPenalty = 30 * time.Second
)

// NotLocked is the condition that nothing has an intent on the whole map, as the lock has.
var NotLocked = noIntent(wholeMap, lowestPriority)

// writeLock is the write lock while a round holds it.
type writeLock struct {
	mapClient
	revision    kv.Revision
	deadline    time.Time
	stop        func()      // ends the renewals
	hasEnded    atomic.Bool // it is no longer renewed, so work under it is pointless
	hasTimedOut atomic.Bool // it has ended because the round's own work took [maxLockTime]
	isReleased  bool        // by the round's commit
}

func (l *writeLock) isHeld() kv.Cond {
	return kv.Cond{Key: redisformat.LockKey, Target: kv.TargetMod, Numbers: []uint64{uint64(l.revision)}}
}

// noteCommit records that the round has committed, which releases the lock.
func (l *writeLock) noteCommit() { l.isReleased = true }

func releaseLockOp() kv.Op { return kv.Op{Kind: kv.OpDelete, Key: redisformat.LockKey} }

// mayLock reports whether this proxy may try to take the lock now.
func (r *Runner) mayLock() bool {
	next := r.nextLock.Load()
	return next == nil || !time.Now().Before(*next)
}

// deferLock keeps this proxy from taking the lock for at least d. It never shortens a pause that another committer has set.
func (r *Runner) deferLock(d time.Duration) {
	until := time.Now().Add(d)
	for isSet := false; !isSet; {
		current := r.nextLock.Load()
		if current != nil && current.After(until) {
			return
		}
		isSet = r.nextLock.CompareAndSwap(current, &until)
	}
}

// tryLock takes the lock, or returns nil if another proxy holds it. The holder must call [writeLock.unlock].
func (c mapClient) tryLock() (*writeLock, error) {
	put := executor.PutOp(redisformat.LockKey, "", lockTTL.Milliseconds())
	res, err := c.env.Txn(c.ctx, &kv.Txn{Map: c.mapID, If: []kv.Cond{NotLocked}, Then: []kv.Op{put}})
	if err != nil || !res.Succeeded {
		c.runner.deferLock(LockRetryDelay)
		return nil, err
	}

	l := &writeLock{mapClient: c, revision: res.Revision, deadline: time.Now().Add(maxLockTime)}
	ctx, stop := context.WithDeadline(routing.WithWantedFunc(c.ctx, nil), l.deadline)
	l.stop = stop
	c.runner.running.Go(func() { l.renew(ctx) })
	return l, nil
}

// renew runs until ctx is done or the lock is lost.
func (l *writeLock) renew(ctx context.Context) {
	defer l.hasEnded.Store(true)

	extend := executor.TouchOp(redisformat.LockKey, lockTTL.Milliseconds())
	touch := &kv.Txn{Map: l.mapID, If: []kv.Cond{l.isHeld()}, Then: []kv.Op{extend}}
	heldUntil := time.Now().Add(lockTTL) // without interruption
	for wake.Sleep(ctx, lockTTL/4) == nil {
		res, err := l.env.Txn(ctx, touch)
		if err == nil && !res.Succeeded {
			return
		}
		if err == nil && time.Now().Before(heldUntil) {
			heldUntil = time.Now().Add(lockTTL)
		}
	}

	// A gap in the renewals shows that an outage has taken some of the time, which must not fail a program.
	l.hasTimedOut.Store(heldUntil.After(l.deadline) && !time.Now().Before(l.deadline))
}

// unlock releases the lock unless the commit has.
func (l *writeLock) unlock() {
	l.stop()
	if l.isReleased {
		return
	}

	ctx, cancel := context.WithTimeout(routing.WithWantedFunc(l.ctx, nil), lockTTL) // By then it has expired anyway.
	defer cancel()
	_, _ = l.env.Txn(ctx, &kv.Txn{Map: l.mapID, If: []kv.Cond{l.isHeld()}, Then: []kv.Op{releaseLockOp()}})
}

// runLocked is like [round.run] for a round that wants the lock.
func (r *round) runLocked(reads []keyRead) (tried int) {
	first := r.chosen[0]
	var err error
	r.lock, err = r.tryLock()
	switch {
	case resp.IsRejection(err) && r.lane == retry.WideLane:
		first.reportError(retry.Attempt{Outcome: retry.LockRejected}, err)
	case resp.IsRejection(err):
		r.countLockAttempt()
	case err != nil:
		r.handleReadError(err)
		return len(r.chosen)
	}

	switch {
	case r.lock == nil && r.lane == retry.WideLane:
		return 1
	case r.lock == nil:
		return r.run(reads)
	}

	tried = r.run(reads)
	timedOut := r.lock.hasTimedOut.Load()
	r.lock.unlock()
	r.countLockAttempt()

	r.runner.deferLock(lockYieldTime + min(r.roundTime, lockTTL))
	if timedOut { // The other writers have waited, whatever has become of the program and its client.
		r.runner.penalizeLock("lock timed out")
	}

	// A program that has taken the lock after conflicts is to blame only if it had the round to itself.
	ranAlone := len(r.chosen) == 1 && first.chosen == 1
	if timedOut && r.lane != retry.WideLane && ranAlone && !first.isDone {
		first.programs[0].Fail(errLockTimeout)
		first.finish(1, nil)
	}
	if r.lane != retry.WideLane || r.lock.isReleased || first.err != nil { // An outage is not the program's fault.
		return tried
	}

	decision := first.report(retry.Attempt{Outcome: retry.WideRunEnded, LockTimedOut: timedOut})
	if decision.DelaysLock && !timedOut {
		r.runner.penalizeLock(decision.Rule)
	}
	return tried
}

func (r *round) countLockAttempt() {
	for _, b := range r.chosen {
		b.retry.OnLockAttempt()
	}
}

func (r *Runner) penalizeLock(rule string) {
	r.env.Log.Warn().Str("rule", rule).Dur("pause", lockPenalty).
		Msg("Redis program exceeded a limit under the write lock, delaying further ones")
	r.deferLock(lockPenalty)
}
