package redis

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/reroute"
)

// This file keeps a job from vanishing between the cluster and a worker. A client can repeat most commands after an error,
// but a popped element exists only in the reply.

const (
	// maxDeliveryTime is how long the cluster remembers a commit's outcome.
	maxDeliveryTime = 10 * time.Minute
	deliveryPause   = 100 * time.Millisecond
)

var errPutBack = failuref(codeUnavailable, "the connection was closed before the reply, so the elements are put back")

// notePop records that the command is about to take elements from its ith key. restore returns them to the first key of its
// own call.
func (c *call) notePop(i int, restore func(*call)) {
	p := c.execution.program
	p.pops = true
	if p.isTransaction || c.execution.interpreter != nil { // Other writes may depend on the pop.
		return
	}

	ttl, poppedAt := c.items[i].ttl(), c.now
	putBack := func(c *call) reply {
		c.execution.program.pops = true
		if it := c.items[0]; !it.exists && ttl != 0 {
			remaining := ttl - c.now.Sub(poppedAt).Milliseconds()
			if remaining <= 0 {
				return nil
			}
			it.setTTL(remaining)
		}

		restore(c)
		return nil
	}
	p.putBack = &step{cmd: &command{run: putBack}, database: c.database, keys: []string{c.items[i].key}}
}

// putBackIfLeft undoes the pops among programs that have their reply, if the client has left. It replaces those replies,
// because a client that has only half-closed its connection would still read them.
func (c *conn) putBackIfLeft(programs []*program) {
	hasPopped := func(p *program) bool { return p.putBack != nil && !p.finished }
	if !slices.ContainsFunc(programs, hasPopped) || !c.in.hasLeft() {
		return
	}

	var undos []*program
	for _, p := range slices.Backward(programs) {
		if hasPopped(p) {
			p.reply = errPutBack
			undos = append(undos, &program{steps: []step{*p.putBack}})
		}
	}

	c.executeDetached(undos)
	for _, undo := range undos {
		if undo.reply != nil {
			c.server.Log.Error().Str("key", kv.KeyText(undo.steps[0].keys[0])).Str("error", fmt.Sprint(undo.reply)).
				Msg("failed to put back popped elements")
		}
	}
}

// executeDetached executes programs although the client has left, and waits out an outage or a full map.
func (c *conn) executeDetached(programs []*program) {
	for start := time.Now(); len(programs) > 0; {
		// From then on, each remaining program gets one attempt, because it may fit where an earlier one did not.
		isOverdue := time.Since(start) >= maxDeliveryTime

		id, err := c.server.FindMap(c.ctx, c.server.HomeMap)
		if err == nil {
			j := &job{ctx: c.ctx, input: &input{isDetached: true}, programs: programs}
			c.server.submit(id, j)
			<-j.done
			err = j.err
			if f, ok := programs[0].reply.(failure); ok && err == nil && f.code == codeOutOfMemory && !isOverdue {
				*programs[0] = program{steps: programs[0].steps}
				err = f
			} else {
				programs = programs[j.finished:]
			}
		}
		if err == nil {
			continue
		}

		mayBeApplied := problem.CodeOf(err) == problem.OutcomeUnknown || errors.Is(err, errRepliesLost)
		if mayBeApplied || isOverdue || wake.Sleep(c.ctx, deliveryPause) != nil {
			fail(programs, err)
			return
		}
	}
}

func anyPops(programs []*program) bool {
	return slices.ContainsFunc(programs, func(p *program) bool { return p.pops })
}

func (a *attempt) pops() bool { return anyPops(a.programs[:a.count]) }

// resolvePops takes the attempts that pop out of the units of a commit whose outcome is unknown. It finishes them in the
// background once that is known, so that the queue can continue to fail other commands on time.
func (g *group) resolvePops(t *kv.Txn, units []*unit, commitErr error) {
	unknown, ok := errors.AsType[*problem.Error](commitErr)
	if !ok || unknown.Code != problem.OutcomeUnknown {
		return
	}
	id, err := kv.ParseKey(unknown.Key)
	if err != nil {
		return
	}

	unitOf := map[*attempt]int{}
	for i, u := range units {
		for _, a := range u.attempts {
			if a.pops() {
				unitOf[a] = i
				a.isDone = true
			}
		}
		u.attempts = slices.DeleteFunc(u.attempts, (*attempt).pops)
	}
	if len(unitOf) == 0 {
		return
	}

	s := g.server
	s.running.Go(func() {
		res, err := s.resolve(g.ctx, &kv.Txn{Map: t.Map, ID: id, Then: t.Then})
		for a, i := range unitOf {
			switch {
			case err == nil && res.Op(i).Txn.Succeeded:
				a.replicas = res.Replicas
				a.release(a.count, nil)
			case err == nil || errors.Is(err, reroute.ErrWithdrawn) || isRejection(err): // Its connection tries again.
				a.release(0, nil)
			default:
				s.Log.Error().Err(err).Msg("failed to learn the outcome of a pop, whose elements may be lost")
				a.release(0, commitErr)
			}
		}
	})
}

// resolve returns the result of a transaction that was sent before, or [reroute.ErrWithdrawn] if it was not applied. It
// does not apply it now, because its other commands have failed long ago.
func (s *Server) resolve(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), maxDeliveryTime)
	defer cancel()
	defer context.AfterFunc(s.aborted, cancel)()
	ctx = reroute.WithGate(ctx, func(time.Time) bool { return false })

	for {
		res, err := s.txn(ctx, t)
		if !isOutage(err) || wake.Sleep(ctx, deliveryPause) != nil {
			return res, err
		}
	}
}
