package server

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/routing"
)

// outagePause separates the attempts of a command that the cluster cannot serve at the moment.
const outagePause = 100 * time.Millisecond

// A batch takes no further input once it has reached one of these bounds, or its commands count as bulk.
const (
	// maxBatchPrograms keeps a commit from becoming an expensive write, which the primary throttles.
	maxBatchPrograms = 512
	// maxBatchInputBytes keeps replies from waiting for the end of a large or skipped command.
	maxBatchInputBytes = bulkInputBytes
)

// pipeline executes a connection's commands on the cluster, and keeps their replies in order.
//
// Commands are not executed as they are parsed, but collected in a batch for as long as more input has already arrived.
// A client's pipeline thus needs few commits instead of one for each command.
type pipeline struct {
	server   *Server
	cluster  *engine.Conn
	session  *session
	in       *input
	out      *output
	budget   *commandBudget
	watchdog *watchdog
	tracker  *tracker

	programs []*engine.Program
	slots    []replySlot // one for each program
	running  []replySlot // those of the programs that [pipeline.flush] has yet to finish
	offered  int         // how many of the first programs have been offered; see pipeline_offers.go
	// overlapsUntil is how long the client counts as one that sends commands without waiting for earlier replies.
	overlapsUntil time.Time
	// inputBytes is how much input has been read since the first of the programs.
	inputBytes int
	// failedAfter is the latency of a query that has failed, until [pipeline.respond] counts it.
	failedAfter time.Duration
}

// replySlot is the place of a program's reply in the output.
type replySlot struct {
	command   string       // the name of the command that gets the reply
	isMuted   bool         // the client does not want that reply
	isTracked bool         // the client may cache it
	following []resp.Reply // the replies to later commands that needed no program
}

// add appends the program of the current command.
func (p *pipeline) add(program *engine.Program) {
	p.server.feed.trace(program, &p.server.buffers)
	p.programs = append(p.programs, program)
	p.slots = append(p.slots, p.currentSlot())
}

func (p *pipeline) currentSlot() replySlot {
	return replySlot{
		command:   p.session.command.Name,
		isMuted:   p.session.replies.isMuted(),
		isTracked: p.tracker.tracksCurrent(),
	}
}

// owesReply reports whether the client expects a reply to the running programs or, without any, to the current command.
func (p *pipeline) owesReply() bool {
	if len(p.running) == 0 {
		return !p.session.replies.isMuted()
	}
	return slices.ContainsFunc(p.running, func(s replySlot) bool { return !s.isMuted || len(s.following) > 0 })
}

// respond sends the reply to the current command, after those to all earlier ones.
func (p *pipeline) respond(r resp.Reply) {
	p.server.recordRejection(p.session.command.Name, r)
	if resp.IsServiceFailure(r) {
		p.server.options.OnCommand(true, p.failedAfter)
		p.failedAfter = 0
	}

	if _, isPush := r.(resp.PushReply); p.session.replies.isMuted() && !isPush {
		return
	}
	if len(p.slots) == 0 {
		p.out.add(r)
		return
	}

	last := &p.slots[len(p.slots)-1]
	last.following = append(last.following, r)
}

// extendOrSubmit prepares for a read of up to size bytes. It offers or flushes the batch if that is full, or the read might
// wait.
func (p *pipeline) extendOrSubmit(size int) {
	mayContinue := p.collectOffers() && len(p.programs) < maxBatchPrograms && p.inputBytes < maxBatchInputBytes
	if mayContinue && len(p.programs) > p.offered {
		p.in.collectPending()
		if ready := p.in.ready(); ready > 0 {
			p.inputBytes += min(size, ready)
			return
		}
	}

	if !mayContinue || !p.offerRest() {
		p.flush()
	}
}

// flush executes the programs in order, and adds the replies to the output.
func (p *pipeline) flush() {
	defer p.budget.releasePipeline()
	p.awaitOffers()

	p.inputBytes = 0
	p.running = nil
	if len(p.programs) == 0 {
		return
	}

	programs := p.programs
	p.running = p.slots
	defer p.reuse(p.programs, p.slots)
	p.programs, p.slots = nil, nil
	engine.ShareRejections(programs)

	// Tracking may be the step that waits for a new primary, so it counts toward the latency of the first replies.
	start := time.Now()
	for i, program := range programs {
		p.track(program, p.running[i])
	}
	latency := time.Since(start)

	// If only some of the programs fit into a request, trying all the rest each time would read their values repeatedly.
	// The window therefore adapts, as in TCP's slow start.
	window := len(programs)
	for len(programs) > 0 && p.out.throttle(p.session.loggedIn) {
		start = time.Now()
		finished := p.executeSome(programs[:min(window, len(programs))])
		latency += time.Since(start)
		if finished == len(programs) {
			p.detectOverlap(programs)
		}
		p.deliver(programs[:finished], p.running, latency)
		if finished > 0 {
			latency = 0
		}

		for _, program := range programs[:finished] {
			program.Release()
		}
		clear(programs[:finished]) // The replies may be large.
		programs, p.running = programs[finished:], p.running[finished:]
		window = max(1, 2*finished)
	}
	discardTraces(programs)
}

// reuse ends a flush. It keeps the slices of a small batch for the next one, which would otherwise grow them again.
func (p *pipeline) reuse(programs []*engine.Program, slots []replySlot) {
	const maxReused = 32

	p.running = nil
	if cap(programs) <= maxReused && cap(slots) <= maxReused {
		clear(programs)
		clear(slots)
		p.programs, p.slots = programs[:0], slots[:0]
	}
}

// track records the keys that a program is about to read, if the client may cache them.
func (p *pipeline) track(program *engine.Program, slot replySlot) {
	if !slot.isTracked {
		return
	}

	program.NotesUndeclared = program.MayReadUndeclared()
	_ = p.useCluster(func() error { // After an error, the keys are invalidated directly after the reply.
		id, err := p.cluster.FindMap(p.session.ctx)
		if err != nil {
			return err
		}
		return p.server.tracking.Track(p.session.ctx, id, p.tracker.client, program.ReadKeys())
	})
}

// executeSome is like [engine.Conn.Execute], but turns an error into the programs' replies.
func (p *pipeline) executeSome(programs []*engine.Program) (finished int) {
	err := p.useCluster(func() (err error) {
		finished, err = p.cluster.Execute(p.session.ctx, programs, p.budget.isBulk())
		if full, ok := errors.AsType[rounds.BuffersFullError](err); ok {
			if len(programs) > 1 { // Fewer of them need not wait for the readers of large replies.
				full.ReplyBytes = min(full.ReplyBytes, resp.LargeBytes)
			}
			return p.server.buffers.awaitCapacity(p.session.ctx, full.ReplyBytes)
		}
		return err
	})
	if err == nil {
		return finished
	}

	for _, program := range programs {
		program.Fail(err)
	}
	return len(programs)
}

// deliver adds the replies of finished programs to the output.
func (p *pipeline) deliver(programs []*engine.Program, slots []replySlot, latency time.Duration) {
	for i, program := range programs {
		if slots[i].isMuted {
			program.DiscardPopped()
		}
	}
	hasPops := p.cluster.PutBackIfLeft(p.session.ctx, programs, p.watchdog.observe)

	for i, program := range programs {
		p.record(slots[i].command, program, latency)
		if p.server.tracking.Bytes() > 0 && program.MayWrite() { // A watch is too late for a client that reads its own write.
			p.server.tracking.Invalidate(program.WritableKeys())
		}

		if !slots[i].isMuted {
			p.out.add(program.Reply)
		}
		if slots[i].isTracked {
			p.sendReplies()
			p.confirmTracking(program)
		}

		for _, r := range slots[i].following {
			p.out.add(r)
		}
	}

	if hasPops { // The client may leave while a later command waits.
		p.sendReplies()
	}
}

// confirmTracking must be called once a reply that the client may cache has been sent.
func (p *pipeline) confirmTracking(program *engine.Program) {
	if len(program.Undeclared) == 0 {
		p.server.tracking.Confirm(p.tracker.client, program.ReadKeys())
		return
	}

	// These keys were not tracked before they were read, so the reply must not stay cached. Some clients file it under the
	// program's own keys.
	p.tracker.client.Invalidate(program.ReadKeys())
	p.tracker.client.Invalidate(maps.Keys(program.Undeclared))
}

// sendReplies starts to write the replies that are ready.
func (p *pipeline) sendReplies() {
	p.in.collectPending()
	p.out.send()
}

var execArguments = []string{"EXEC"}

// record counts the commands of a program that has its reply.
func (p *pipeline) record(command string, program *engine.Program, latency time.Duration) {
	for range program.Calls {
		p.server.options.OnCommand(resp.IsServiceFailure(program.Reply), latency)
	}
	p.server.stats.command(command).nanoseconds.Add(int64(latency))
	p.session.countKeyRequest()
	p.server.stats.hits.Add(program.Lookups.Hits)
	p.server.stats.misses.Add(program.Lookups.Misses)

	finished := finishedCommand{name: command, args: execArguments, calls: len(program.Calls), cost: program.Cost}
	if command != "exec" {
		finished.args = program.Calls[0].Args
	}
	p.server.slow.record(p.session, finished)
	p.server.feed.showTrace(program, p.out)

	for _, e := range program.Evictions {
		p.server.recordEviction(command, e)
	}

	p.server.recordRejection(command, program.Reply)
	if replies, ok := program.Reply.([]resp.Reply); ok && command == "exec" {
		for i, r := range replies {
			p.server.recordRejection(program.Calls[i].Command.Name, r)
		}
	}
}

// query executes a command that uses the cluster but is not a program, after all earlier commands. It returns the reply.
func (p *pipeline) query(run func(context.Context, *engine.Conn) (resp.Reply, error)) (r resp.Reply) {
	p.flush()

	start := time.Now()
	err := p.useCluster(func() (err error) {
		for err == nil {
			r, err = run(p.session.ctx, p.cluster)
			bytes := resp.ReplyBytes(r)
			if err != nil || p.server.buffers.admits(bytes) {
				break
			}

			r = nil // Only reads have large replies, so the command can run again.
			err = p.server.buffers.awaitCapacity(p.session.ctx, bytes)
		}
		return err
	})
	if err != nil {
		r = resp.ReplyForError(err)
	}

	latency := time.Since(start)
	p.server.stats.command(p.session.command.Name).nanoseconds.Add(int64(latency))
	if resp.IsServiceFailure(r) {
		p.failedAfter = latency
	} else {
		p.server.options.OnCommand(false, latency)
	}
	return r
}

// useCluster calls send, which makes requests on behalf of the pending input. It calls it again for as long as an outage
// keeps them from being applied, unless the client leaves.
func (p *pipeline) useCluster(send func() error) error {
	return p.watchdog.observe(func() error {
		for lastOutage := (time.Time{}); p.in.IsWanted(lastOutage); lastOutage = time.Now() {
			err := send()
			if errors.Is(err, routing.ErrWithdrawn) {
				continue
			}
			if !resp.IsOutage(err) || wake.Sleep(p.session.ctx, outagePause) != nil {
				return err
			}
		}
		return rounds.ErrClientLeft
	})
}

// executeBlocking executes a blocking command outside a transaction. It calls markBlocked if the command has to wait.
func (p *pipeline) executeBlocking(program *engine.Program, markBlocked func() (unmark func())) {
	p.flush()
	p.sendReplies()
	if !p.out.throttle(p.session.loggedIn) {
		return
	}

	start := time.Now()
	p.track(program, p.currentSlot())
	p.executeOne(program)
	latency := time.Since(start)
	if program.IsBlocked() {
		p.repeatUntilServed(program, start, markBlocked)
	}

	if !p.session.closing {
		p.deliver([]*engine.Program{program}, []replySlot{p.currentSlot()}, latency)
		p.sendReplies()
	}
}

// executeThen executes the program of the current command by itself. It then calls finish, which may change the reply.
func (p *pipeline) executeThen(program *engine.Program, finish func()) {
	p.flush()
	if !p.out.throttle(p.session.loggedIn) {
		return
	}

	start := time.Now()
	slot := p.currentSlot()
	p.server.feed.trace(program, &p.server.buffers)
	p.track(program, slot)
	p.executeOne(program)
	latency := time.Since(start)

	finish()
	p.deliver([]*engine.Program{program}, []replySlot{slot}, latency)
}

func (p *pipeline) executeOne(program *engine.Program) {
	for finished := 0; finished == 0; {
		finished = p.executeSome([]*engine.Program{program})
	}
}

// repeatUntilServed gives a blocked program its final reply, or marks the connection as closing.
func (p *pipeline) repeatUntilServed(program *engine.Program, start time.Time, markBlocked func() (unmark func())) {
	waiter, timeout := p.cluster.NewWaiter(p.session.ctx, program)
	defer waiter.Close()
	defer markBlocked()()

	waiting := p.server.draining
	if timeout > 0 {
		var cancel context.CancelFunc
		waiting, cancel = context.WithDeadline(waiting, start.Add(timeout))
		defer cancel()
	}

	for program.IsBlocked() && !p.session.closing {
		ctx, cancel := context.WithCancel(waiting)
		stop := p.in.onDeparture(cancel)
		isReady := waiter.Wait(ctx)
		stop()
		cancel()

		switch {
		case !program.IsBlocked():
		case !isReady && waiting.Err() != nil:
			program.Reply = resp.NullArray{}
			p.session.closing = timeout == 0 // Such a client expects no empty reply, even in a shutdown.
			return
		case p.in.HasLeft():
			p.session.closing = true
		case isReady:
			p.executeWoken(program, waiter)
		}
	}
}

// executeWoken executes a blocked program again, if possible with those of the next waiters.
func (p *pipeline) executeWoken(program *engine.Program, waiter *engine.Waiter) {
	hasRun := false
	_ = p.watchdog.observe(func() error {
		hasRun = waiter.OfferJointly(p.session.ctx)
		return nil
	})

	if !hasRun {
		p.executeOne(program)
	}
}
