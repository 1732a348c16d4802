package redis

import (
	"errors"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/reroute"
)

// This file executes a connection's commands on the cluster.

// executeBatch executes the batch in order, and adds the replies to the output.
func (c *conn) executeBatch() {
	defer c.releaseBatch()
	batch := c.batch
	c.batch = nil

	// If only a part of the batch fits into a request, trying all the rest each time would read its values repeatedly. The
	// window therefore adapts, as in TCP's slow start.
	window := len(batch)
	for len(batch) > 0 && c.out.throttle(c.loggedIn) {
		start := time.Now()
		window = min(window, len(batch))
		finished := c.executeSome(batch[:window])

		latency := time.Since(start)
		c.putBackIfLeft(batch[:finished])
		for _, p := range batch[:finished] {
			c.record(p, latency)
			c.out.add(p.reply, c.resp3.Load())
		}
		if anyPops(batch[:finished]) { // The client may leave while a later command waits.
			c.in.collectPending()
			c.out.send()
		}

		clear(batch[:finished]) // The replies may be large.
		batch = batch[finished:]
		window = max(1, 2*finished)
	}
}

// executeSome executes the first programs of batch, and returns how many have their reply. If that is 0, the caller must
// try again, with fewer programs if possible.
func (c *conn) executeSome(batch []*program) (finished int) {
	for finished < len(batch) && batch[finished].finished {
		finished++
	}
	if finished == len(batch) {
		return finished
	}

	err := c.useMap(func(id kv.MapID) error {
		executed, err := c.execute(id, batch[finished:])
		finished += executed
		return err
	})
	if errors.Is(err, errBuffersFull) {
		err = c.server.buffers.awaitCapacity(c.ctx)
	}
	if err != nil {
		fail(batch, err)
		return len(batch)
	}
	return finished
}

// execute is like [conn.executeSome], but returns an error if the programs have failed.
func (c *conn) execute(id kv.MapID, batch []*program) (finished int, err error) {
	applied, err := c.executeNatively(id, batch)
	switch {
	case applied:
		return len(batch), nil
	case problem.CodeOf(err) == problem.TooLarge && len(batch) > 1:
		return 0, nil
	case err != nil && !isRejection(err):
		return 0, err
	}

	// Programs wait for reservations, and isolate a rejected command and word its error as Redis does.
	j := &job{ctx: c.ctx, input: c.in, programs: batch, isBulk: c.heldBytes > bulkInputBytes}
	c.server.submit(id, j)
	<-j.done
	c.noteWrite(j.replicas)
	return j.finished, j.err
}

// record counts the commands of a program that has its reply.
func (c *conn) record(p *program, latency time.Duration) {
	if p.cmd == nil { // It only keeps a reply in order.
		return
	}

	for range p.steps {
		c.server.OnCommand(isServiceFailure(p.reply), latency)
	}

	c.server.recordRejection(p.cmd.name, p.reply)
	if replies, ok := p.reply.([]reply); ok && p.isTransaction {
		for i, r := range replies {
			c.server.recordRejection(p.steps[i].cmd.name, r)
		}
	}
}

// query executes a command that uses the selected database, but is not a program.
func (c *conn) query(run func(id kv.MapID) (reply, error)) reply {
	r := c.checkDatabase(c.database)
	if r != nil {
		return r
	}

	start := time.Now()
	err := c.useMap(func(id kv.MapID) (err error) {
		for err == nil {
			r, err = run(id)
			if err != nil || c.server.buffers.admits(replyBytes(r)) {
				break
			}

			r = nil // Only reads have large replies, so the command can run again.
			err = c.server.buffers.awaitCapacity(c.ctx)
		}
		return err
	})
	if err != nil {
		r = replyForError(err)
	}
	c.server.OnCommand(isServiceFailure(r), time.Since(start))
	return r
}

// checkDatabase returns nil if data commands may use d, and otherwise their reply.
func (c *conn) checkDatabase(d database) reply {
	if !c.server.needsLegacyCheck(d) {
		return nil
	}

	start := time.Now()
	err := c.useCluster(func() error { return c.server.checkLegacyMap(c.ctx, d) })
	if err != nil {
		c.server.OnCommand(true, time.Since(start))
		return replyForError(err)
	}
	c.noteLookup(start)
	return nil
}

// useMap is like [conn.useCluster], and passes the ID of the proxy's map.
func (c *conn) useMap(send func(id kv.MapID) error) error {
	return c.useCluster(func() error {
		start := time.Now()
		id, err := c.server.FindMap(c.ctx, c.server.HomeMap)
		if err != nil {
			return err
		}
		c.noteLookup(start)
		return send(id)
	})
}

// noteLookup treats a slow lookup of a map as an outage. It precedes the map's first route, which knows nothing of it.
func (c *conn) noteLookup(start time.Time) {
	if time.Since(start) >= reroute.StallTime {
		c.in.noteOutage()
	}
}

// useCluster calls send, which makes requests on behalf of the pending input, unless that has timed out or is abandoned.
func (c *conn) useCluster(send func() error) error {
	if err := c.in.check(); err != nil {
		return err
	}

	start := time.Now()
	err := send()
	switch {
	case err == nil:
	case errors.Is(err, reroute.ErrWithdrawn):
		return errClientLeft
	case isOutage(err) && time.Since(start) >= c.server.RequestTimeout/2: // Some requests fail without waiting.
		c.in.timeOut()
		c.server.health.record(start, errUnresponsive) // The probe may have begun to wait later.
	}
	return err
}

// noteWrite records for WAIT how many replicas stored a write. 0 means that there was no write.
func (c *conn) noteWrite(replicas int) {
	if replicas > 0 {
		c.standbys = replicas - 1
	}
}
