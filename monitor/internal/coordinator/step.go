package coordinator

import (
	"time"

	"understudy.example/pkg/protocol/failover"
)

const (
	// tickAgain is the time until the next tick after the rules made a decision.
	tickAgain = time.Millisecond
	// tickPerNode bounds the rate of ticks. Each tick looks at all nodes for each map, so the
	// pause grows with their number.
	tickPerNode = 10 * time.Microsecond
	// longestPause bounds that pause. After a longer one the rules would take this process for
	// suspended.
	longestPause = 50 * time.Millisecond
	// armAhead avoids resetting the timer for every heartbeat. A heartbeat only moves deadlines
	// later, so the timer stays unless it fires within this time.
	armAhead = 40 * time.Millisecond
)

// do is report for an order or a question: fn sees the newest state of the registry.
func (c *Coordinator) do(fn func(now time.Time)) error {
	return c.report(func(now time.Time) {
		c.readRegistry(now)
		fn(now)
	})
}

// report runs fn as one event, with the mutex held. It waits until Run has started, and returns
// [ErrStopped] after Run has ended.
func (c *Coordinator) report(fn func(now time.Time)) error {
	select {
	case <-c.begun:
	case <-c.done:
	}
	if !c.step(fn) {
		return ErrStopped
	}
	return nil
}

// Event runs fn as one event of the rules. fn must not block.
func (c *Coordinator) Event(fn func(m *failover.Monitor, now time.Time)) error {
	return c.do(func(now time.Time) { fn(c.monitor, now) })
}

// notify is report for events that a stopped coordinator may drop.
func (c *Coordinator) notify(fn func(now time.Time)) { _ = c.report(fn) }

// step runs one event and carries out the decisions that follow. It returns false after Run has
// ended.
func (c *Coordinator) step(event func(now time.Time)) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stopped {
		return false
	}
	now := time.Now()
	c.monitor.Awake(now)
	// Read the registry first: a node's heartbeat may refer to a record that this monitor has
	// not read yet. Waking Run is not enough, because Run may be waiting for the mutex.
	// With many maps that takes so long that heartbeats would queue up, so it has a pause. The rules
	// wait for a record that a node already has.
	if !now.Before(c.refreshAt) {
		c.readRegistry(now)
	}
	for range len(c.reopened) {
		r := <-c.reopened
		c.monitor.Answered(r.id, r.Target.Epoch, r.First, r.Held, now)
	}
	event(now)
	due := c.monitor.TickDue()
	if due && !now.Before(c.notBefore) {
		c.tick(now)
	}
	c.carryOut(c.ctx)
	if c.stale && !now.Before(c.notBefore) {
		c.publish()
		c.notBefore = time.Now().Add(min(longestPause, tickPerNode*time.Duration(len(c.reg.Nodes)*max(1, len(c.reg.Maps)))))
	}
	c.stale = c.stale || c.registryMoved.Load() // the timer comes back for it
	c.arm(now, due || c.stale)
	return true
}

// readRegistry reads the registry's state if there is a newer one. c.mu is held.
func (c *Coordinator) readRegistry(now time.Time) {
	if c.registryMoved.Swap(false) || c.behind && c.caughtUp() {
		c.refresh(now)
		c.refreshAt = time.Now().Add(c.assignment.Load().Pause())
	}
}

// postponed makes the timer read the registry's next state, if the pause after the last tick is not
// over. A failover of many maps changes the registry hundreds of times, and each state has all maps.
func (c *Coordinator) postponed() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if c.notBefore.Sub(now) < tickAgain {
		return false
	}
	c.timerAt = c.notBefore
	c.timer.Reset(c.timerAt.Sub(now))
	return true
}

// tick runs the rules that depend on time alone.
func (c *Coordinator) tick(now time.Time) {
	c.monitor.Tick(now)
	c.stale = true
}

// arm sets the timer to the rules' next deadline. c.mu is held.
func (c *Coordinator) arm(now time.Time, due bool) {
	if !due && c.timerAt.Sub(now) > armAhead {
		return
	}
	c.timerAt = c.monitor.NextTick()
	if c.monitor.TickDue() || c.stale {
		c.timerAt = now.Add(tickAgain)
	}
	if c.timerAt.Before(c.notBefore) {
		c.timerAt = c.notBefore
	}
	c.timer.Reset(max(0, c.timerAt.Sub(now)))
}
