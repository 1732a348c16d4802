package server

import (
	"context"
	"errors"

	"understudy.example/client/redis/engine"
	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/commands"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// dispatcher checks each command against the state of its connection, and passes it to its [handler], the transaction
// or the pipeline.
type dispatcher struct {
	server *Server
	status *statusPublisher
	admin  *admin

	session    *session
	pipeline   *pipeline
	tx         *transaction
	subscriber *subscriber
	tracker    *tracker
}

func newDispatcher(c *conn) *dispatcher {
	return &dispatcher{
		server:     c.server,
		status:     c.status,
		admin:      newAdmin(c),
		session:    c.session,
		pipeline:   c.pipeline,
		tx:         c.tx,
		subscriber: c.subscriber,
		tracker:    c.tracker,
	}
}

// handle executes a command, or adds it to the pipeline or the transaction.
func (d *dispatcher) handle(received resp.Command) {
	d.server.stats.commands.Add(1)

	var r resp.Reply
	if received.Skipped == nil {
		r = d.dispatch(received.Args)
		d.keepRepliesAligned(received.Args)
	} else {
		r = d.dispatchSkipped(received)
	}

	if _, hasResponded := r.(responded); !hasResponded {
		d.pipeline.respond(r)
	}
	d.tracker.finishCommand(d.session.command.Name, d.tx.isOpen)
}

// dispatch returns the reply to a command, or [responded].
func (d *dispatcher) dispatch(args []string) resp.Reply {
	cmd, rejection := d.server.commands.Lookup(args)
	d.session.command = cmd
	h := d.server.handlers.lookup(cmd, args)
	if !h.has(whileSubscribed) {
		d.subscriber.forgetRevision()
		d.subscriber.finishUnsubscribing()
	} else if !h.has(unsubscribes) {
		d.subscriber.startDraining()
	}

	if rejection != nil {
		d.tx.reject(rejection)
	} else {
		rejection = d.checkState(cmd, h)
	}
	if rejection != nil {
		d.server.stats.command(cmd.Name).rejected.Add(1)
		return rejection
	}

	d.server.stats.command(cmd.Name).calls.Add(1)
	d.server.feed.show(d.session, *d.tx.currentDatabase(), args)
	r := d.execute(h, args)

	// The pipeline records the programs once they have run.
	if r != (responded{}) && r != replyQueued {
		d.server.slow.record(d.session, finishedCommand{name: cmd.Name, args: args, cost: d.pipeline.cluster.TakeCost()})
	}
	return r
}

// checkState returns an error reply if the connection may not send cmd at present.
func (d *dispatcher) checkState(cmd *commands.Entry, h handler) resp.Reply {
	switch {
	case !d.session.loggedIn && !h.has(beforeLogin):
		if cmd.Keys != nil || h.has(withKeys) { // Health checks often lack the password, but an application must have it.
			d.server.stats.loginRejections.Add(1)
			d.server.options.OnCommand(true, 0)
		}
		return resp.ErrorReply("NOAUTH Authentication required: send the password in the proxy's local password file")
	case d.subscriber.isRestricted() && !h.has(whileSubscribed):
		return rejectWhileSubscribed(cmd.Name)
	case d.tx.isOpen && h.run != nil && !h.has(immediate|afterCommit):
		return d.tx.reject(resp.Failuref(resp.CodeUnsupported, "%s is not supported inside MULTI", ascii.ToUpper(cmd.Name)))
	}
	return nil
}

// execute is the part of [dispatcher.dispatch] for a command that has been accepted.
func (d *dispatcher) execute(h handler, args []string) resp.Reply {
	if h.run == nil {
		return d.executeOrdinary(args)
	}

	if d.tx.isOpen && h.has(afterCommit) {
		return d.tx.runAfterCommit(func() resp.Reply { return h.run(d, args) })
	}

	if !h.has(immediate | keepsBatch) {
		d.pipeline.flush()
	}
	return h.run(d, args)
}

// executeOrdinary executes or queues the current command as package commands defines it.
func (d *dispatcher) executeOrdinary(args []string) resp.Reply {
	cmd := d.session.command
	if cmd.Keys == nil && !d.tx.isOpen {
		return d.runAlone(args)
	}
	return d.submit(&cmd.Command, args, 0)
}

// dispatchSkipped is like [dispatcher.dispatch] for a command that exceeded a limit. Only a write to a cache is executed,
// so that it evicts the value that it was meant to replace.
func (d *dispatcher) dispatchSkipped(received resp.Command) resp.Reply {
	d.subscriber.finishUnsubscribing()
	cmd, rejection := d.server.commands.Lookup(received.Args)
	d.session.command = cmd

	mayEvict := rejection == nil && cmd.MayEvict && errors.Is(received.Skipped, resp.ErrValueTooLarge)
	if mayEvict && !d.subscriber.isRestricted() && d.isInCache() {
		d.server.stats.command(cmd.Name).calls.Add(1)
		truncated := cmd.Command
		truncated.HasPlaceholders = true
		return d.submit(&truncated, received.Args, 0)
	}

	d.server.stats.command(cmd.Name).rejected.Add(1)
	if d.server.handlers.lookup(cmd, received.Args).has(guardsExec) {
		d.tx.isDoomed = true
	}
	return d.tx.reject(resp.ReplyForError(received.Skipped))
}

// isInCache reports whether the database of the next command is known to be a cache.
func (d *dispatcher) isInCache() (isCache bool) {
	_ = d.pipeline.useCluster(func() (err error) {
		isCache, err = d.pipeline.cluster.IsCache(d.session.ctx, *d.tx.currentDatabase())
		return err
	})
	return isCache
}

// runAlone executes a command without keys outside a transaction.
func (d *dispatcher) runAlone(args []string) resp.Reply {
	cmd := d.session.command
	run := func(ctx context.Context, cluster *engine.Conn) (resp.Reply, error) {
		return cluster.RunAlone(ctx, &cmd.Command, args, d.session.database)
	}

	if cmd.ListsKeys {
		return d.pipeline.query(run)
	}
	r, _ := run(d.session.ctx, d.pipeline.cluster) // Only a listing can fail.
	return r
}

// submit adds a data command or a script to the transaction or the pipeline. extraBytes is the memory that cmd retains.
func (d *dispatcher) submit(cmd *executor.Command, args []string, extraBytes int) resp.Reply {
	call, rejection := executor.NewCall(cmd, args, *d.tx.currentDatabase())
	switch {
	case rejection != nil:
		return d.tx.reject(rejection)
	case d.tx.isOpen:
		return d.tx.enqueue(call, extraBytes)
	case cmd.Blocks:
		d.pipeline.executeBlocking(engine.NewProgram(call), d.status.markBlocked)
	default:
		d.pipeline.add(engine.NewProgram(call))
	}
	return responded{}
}
