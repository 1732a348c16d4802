package engine

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// This file asks the primary for two things that no other response contains: its time, and how many standbys it has now.
//
// A program that runs in a proxy uses the primary's clock, as it would have there. With the proxies' own clocks, a rate
// limiter that reads TIME on two machines would see it jump back and forth, and refill at every jump.

const (
	// maxPreciseTrip is the longest request from which a new primary's clock is set without asking again.
	maxPreciseTrip = 100 * time.Millisecond
	// standbysMaxAge is how long a number of standbys counts as current.
	standbysMaxAge = 100 * time.Millisecond
)

// primaryStatus is what the primary has last reported. It is immutable.
type primaryStatus struct {
	address  string // see [Options.PrimaryAddress]
	askedAt  time.Time
	offset   time.Duration // how far its clock is ahead of the proxy's
	replicas int           // 0 if it, or a process on the way, runs 0.13.0
}

// now returns the primary's time.
func (e *Engine) now() time.Time {
	if status := e.status.Load(); status != nil {
		return time.Now().Add(status.offset)
	}
	return time.Now()
}

// syncClock asks for the primary's time, unless that is known already. [Engine.Probe] keeps it current.
func (e *Engine) syncClock(ctx context.Context, id kv.MapID) error {
	if status := e.status.Load(); status != nil && status.address == e.options.PrimaryAddress(id) {
		return nil
	}

	status, err := e.askPrimary(ctx, id)
	if err == nil && time.Since(status.askedAt) > maxPreciseTrip {
		_, err = e.askPrimary(ctx, id)
	}
	return err
}

// askPrimary updates the status, and returns it.
func (e *Engine) askPrimary(ctx context.Context, id kv.MapID) (*primaryStatus, error) {
	status := &primaryStatus{address: e.options.PrimaryAddress(id), askedAt: time.Now()}
	res, err := e.options.Service.Txn(ctx, &kv.Txn{Map: id, WantsStatus: true})
	if problem.CodeOf(err) == problem.BadRequest { // A primary of 0.13.0 must still prove that it is serving.
		res, err = e.options.Service.Txn(ctx, &kv.Txn{Map: id})
	}
	if err != nil {
		return nil, err
	}

	if !res.WallClock.IsZero() {
		// The primary has read its clock at some moment of the request. The offset moves only as far as that proves, so a
		// slow request does not disturb it, and it stays 0 between clocks that agree.
		if previous := e.status.Load(); previous != nil {
			status.offset = previous.offset
		}
		least, most := time.Until(res.WallClock), res.WallClock.Sub(status.askedAt)+time.Microsecond
		status.offset = min(max(least, status.offset), most)
		status.replicas = res.Replicas
	}

	e.status.Store(status)
	return status, nil
}

// Probe performs a linearizable read, which waits for a primary as a client's does. The caller must repeat it regularly,
// because it also corrects the engine's clock.
func (e *Engine) Probe(ctx context.Context) error {
	id, err := e.options.FindMap(ctx)
	if err == nil {
		_, err = e.askPrimary(ctx, id)
	}
	return err
}

// Standbys returns how many standbys have all writes that were acknowledged before since. If the connection's last write is
// recent, and at least wanted standbys have stored it, it returns their number instead, which needs no request.
func (c *Conn) Standbys(ctx context.Context, wanted int64, since time.Time) (int64, error) {
	stored := int64(c.lastWrite.replicas - 1)
	if stored >= max(0, wanted) && time.Since(c.lastWrite.at) < standbysMaxAge {
		return stored, nil
	}

	id, err := c.FindMap(ctx)
	if err != nil {
		return 0, err
	}

	status := c.engine.status.Load() // Clients that wait for a standby share the requests.
	if status == nil || !status.askedAt.After(since) {
		if status, err = c.engine.askPrimary(ctx, id); err != nil {
			return 0, err
		}
	}

	if status.replicas == 0 {
		return max(0, stored), nil
	}
	return int64(status.replicas - 1), nil
}

// CountsStandbys reports whether [Conn.Standbys] can notice a standby's return. Otherwise it knows only the last write.
func (e *Engine) CountsStandbys() bool {
	status := e.status.Load()
	return status != nil && status.replicas > 0
}

// storedWrite describes a write that has been acknowledged.
type storedWrite struct {
	replicas int
	at       time.Time
}

// noteWrite records how many replicas stored a write. 0 means that there was no write.
func (c *Conn) noteWrite(replicas int) {
	if replicas > 0 {
		c.lastWrite = storedWrite{replicas, time.Now()}
	}
}
