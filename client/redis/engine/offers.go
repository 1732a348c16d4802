package engine

import (
	"context"
	"errors"
	"slices"
	"time"

	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/routing"
)

// This file offers programs to the primary, which runs them on its latest state or declines them. See
// pkg/redis/DESIGN.md.
//
// [Conn.Execute] makes one offer at a time, and waits for it. A connection that is shared by many callers uses [Conn.Offer]
// instead, and keeps reading commands. Each such offer continues the sequence of the one before it, so it runs only if
// that has run completely. Once one has not, the connection must learn the outcome of all before it sends any of their
// programs again.

const (
	// maxFlights limits the offers that a connection has in flight.
	maxFlights = 32
	// intentDelay is the pause before a program that has met an intent is offered again. Running it in the proxy would
	// make it conflict and place intents in turn, so one slow script could keep a busy queue on that path.
	intentDelay = 2 * time.Millisecond
	// maxOfferWait is how long a program is offered in vain before it runs in the proxy, where it is sure to get a turn.
	maxOfferWait = time.Second
)

// offerState is what a program has learned from its offers.
type offerState struct {
	isFinished   bool // the primary has run it, and [TakeFinished] has yet to report that
	isDeclined   bool
	reason       offer.Reason // of the latest temporary verdict
	waitingSince time.Time    // the first such verdict
}

// sequence holds a connection's offers.
type sequence struct {
	connection, serial uint64
	flights            []*flight // oldest first; without those that have been settled
}

// flight is an offer that has been sent.
type flight struct {
	mapID          kv.MapID
	programs       []*Program
	conns          []*Conn   // of each program; nil unless it is a joint pop
	since          time.Time // see [Conn.Offer]
	carriesScripts bool
	mayWrite       bool
	removed        int64 // see [rounds.Allowance]

	done chan struct{} // closed once res or err is set
	res  *kv.TxnResult
	err  error
}

// executeInPrimary offers the first programs until one has its reply. It returns 0 and no error if they must run in the
// proxy.
func (c *Conn) executeInPrimary(ctx context.Context, id kv.MapID, programs []*Program) (finished int, err error) {
	if !c.needsPrimary(programs) {
		return 0, nil
	}

	for finished == 0 && err == nil {
		f, t := c.newFlight(id, c.engine.offerable(programs), false)
		if f == nil {
			return 0, nil
		}
		if programs[0].offer.reason == offer.MetIntent {
			if err := wake.Sleep(ctx, intentDelay); err != nil {
				return 0, err
			}
		}

		c.engine.launch(ctx, c.client, f, t)()
		_, err = c.settle(f)
		finished = TakeFinished(programs)
	}
	return finished, err
}

// Offer starts to offer all of programs, and reports whether it could. It calls done from another goroutine once the outcome
// is known. The caller must then call [Conn.SettleOffers], and [Conn.AwaitOffers] before any other method.
//
// since is when the programs arrived. They are withdrawn if the cluster has had an outage since then, because only the
// connection's goroutine can tell whether the client is still there.
func (c *Conn) Offer(ctx context.Context, programs []*Program, since time.Time, done func()) bool {
	if len(c.sequence.flights) == maxFlights || len(c.engine.offerable(programs)) < len(programs) {
		return false
	}
	id, err := c.FindMap(ctx)
	if err != nil {
		return false
	}
	f, t := c.newFlight(id, programs, true)
	if f == nil {
		return false
	}

	f.since = since
	f.done = make(chan struct{})
	c.sequence.flights = append(c.sequence.flights, f)

	client := hurried{since: since}
	await := c.engine.launch(routing.WithWantedFunc(ctx, client.IsWanted), client, f, t)
	c.engine.running.Go(func() {
		await()
		close(f.done)
		done()
	})
	return true
}

// launch gives an offer its place in a request, behind the connection's earlier ones. The returned function sends it,
// and sets the outcome in f. It does not give up if the client leaves, because a popped element would then be lost.
func (e *Engine) launch(ctx context.Context, client rounds.Client, f *flight, t *kv.Txn) (await func()) {
	ctx, cancel := e.detach(ctx)
	ticket := e.join(ctx, client, t)
	return func() {
		defer cancel()
		f.res, f.err = ticket.await()
	}
}

// hurried is the [rounds.Client] of an offer that must not wait through an outage.
type hurried struct {
	detached
	since time.Time
}

func (c hurried) IsWanted(lastOutage time.Time) bool { return !lastOutage.After(c.since) }

// OldestOffer returns the since of the oldest offer that has not been settled, and reports whether there is one.
func (c *Conn) OldestOffer() (since time.Time, ok bool) {
	if len(c.sequence.flights) == 0 {
		return time.Time{}, false
	}
	return c.sequence.flights[0].since, true
}

// SettleOffers applies the outcomes that are known, in order and without waiting. It returns false if a program has not run,
// in which case the caller must call [Conn.AwaitOffers] before it offers more.
func (c *Conn) SettleOffers() (ok bool) {
	for len(c.sequence.flights) > 0 {
		select {
		case <-c.sequence.flights[0].done:
		default:
			return true
		}

		if !c.settleOldest() {
			return false
		}
	}
	return true
}

// AwaitOffers waits for all offers, and applies their outcomes. The programs that have not run can then be executed.
func (c *Conn) AwaitOffers() {
	for len(c.sequence.flights) > 0 {
		<-c.sequence.flights[0].done
		c.settleOldest()
	}
}

func (c *Conn) settleOldest() (isComplete bool) {
	isComplete, _ = c.settle(c.sequence.flights[0]) // An outage recurs when the programs are executed.
	c.sequence.flights = slices.Delete(c.sequence.flights, 0, 1)
	return isComplete
}

// TakeFinished returns how many of the first programs have got their reply from an offer. It reports each only once.
func TakeFinished(programs []*Program) (finished int) {
	for finished < len(programs) && programs[finished].offer.isFinished {
		programs[finished].offer = offerState{}
		finished++
	}
	return finished
}

// newFlight returns an offer of programs and its transaction, or nil if they are better run in the proxy.
func (c *Conn) newFlight(id kv.MapID, programs []*Program, expectsSuccessor bool) (*flight, *kv.Txn) {
	if len(programs) == 0 || !c.needsPrimary(programs) {
		return nil, nil
	}
	if !c.client.AdmitsReply(offer.MaxVerdictBytes) { // A reply from the primary cannot be undone.
		return nil, nil
	}

	// A batch that exceeds one offer takes fewer commits in the proxy.
	o := offer.Offer{Programs: make([]offer.Program, len(programs))}
	size := 0
	for i, p := range programs {
		o.Programs[i] = p.encodable()
		if size += o.Programs[i].Size(); size > offer.MaxBytes {
			return nil, nil
		}
	}

	f := &flight{mapID: id, programs: slices.Clone(programs), mayWrite: slices.ContainsFunc(programs, (*Program).MayWrite)}
	c.sequence.serial++
	o.Header = offer.Header{
		Release:          c.engine.options.Release,
		Connection:       c.sequence.connection,
		Serial:           c.sequence.serial,
		IsSuccessor:      len(c.sequence.flights) > 0,
		ExpectsSuccessor: expectsSuccessor,
		StaleSubscribers: c.engine.recorder.Stale(),
	}
	if f.carriesScripts = programs[0].offer.reason == offer.UnknownScript; f.carriesScripts {
		o.Scripts = scriptsOf(programs)
	}
	return f, &kv.Txn{Map: id, IsFirstAttempt: true, Then: []kv.Op{{Kind: kv.OpCall, Value: o.Encode()}}}
}

// needsPrimary reports whether programs are worth an offer. Reads go through the journal only while they must follow a
// write, or one write would send all later ones there.
func (c *Conn) needsPrimary(programs []*Program) bool {
	return slices.ContainsFunc(programs, func(p *Program) bool { return p.MayWrite() || p.readsClock() }) ||
		slices.ContainsFunc(c.sequence.flights, func(earlier *flight) bool { return earlier.mayWrite })
}

func (p *Program) encodable() offer.Program { return offer.ProgramOf(&p.Program.Program) }

func (p *Program) readsClock() bool {
	return slices.ContainsFunc(p.Calls, func(c executor.Call) bool { return c.Command.ReadsClock })
}

// scriptsOf returns the texts of the first scripts in programs, as many as an offer can carry.
func scriptsOf(programs []*Program) (texts []string) {
	isAdded := map[string]bool{}
	size := 0
	for _, p := range programs {
		for _, c := range p.Calls {
			if !c.Command.IsScript || isAdded[c.Command.ScriptHash] {
				continue
			}
			if size += len(c.Command.ScriptText); size > offer.MaxScriptBytes {
				return texts
			}

			isAdded[c.Command.ScriptHash] = true
			texts = append(texts, c.Command.ScriptText)
		}
	}
	return texts
}

// settle applies the outcome of an offer to its programs, and reports whether they have all run. It returns an error only if
// none has run because of an outage or a withdrawal.
func (c *Conn) settle(f *flight) (isComplete bool, _ error) {
	if f.err != nil {
		return false, c.settleError(f, f.err)
	}

	verdict, err := offer.DecodeVerdict(f.res.Verdict(0), len(f.programs))
	if err != nil {
		c.engine.options.Log.Error().Err(err).Msg("failed to decode the replies to Redis commands")
		return false, c.settleError(f, rounds.ErrRepliesLost)
	}

	c.engine.options.OnVerdict(verdict.Reason)
	for i := range verdict.Results {
		owner := c
		if f.conns != nil {
			owner = f.conns[i]
			f.removed = 0 // Each program is a batch of its own.
		}
		owner.finish(f, f.programs[i], &verdict.Results[i])
	}
	if verdict.Reason == offer.Complete {
		return true, nil
	}

	hadScripts := f.carriesScripts && len(verdict.Results) == 0
	next := f.programs[len(verdict.Results)]
	next.offer.onVerdict(verdict.Reason, hadScripts)
	c.engine.offers.onVerdict(verdict.Reason, next)
	return false, nil
}

func (c *Conn) settleError(f *flight, err error) error {
	switch code := problem.CodeOf(err); {
	case resp.IsRejection(err), code == problem.DiskFull, code == problem.TooFewReplicas:
		// The cluster takes no writes from this proxy, but the programs may turn out to make none.
		c.engine.offers.pause(rejectionPause)
		f.programs[0].offer.isDeclined = true
		return nil
	case resp.IsOutage(err), errors.Is(err, routing.ErrWithdrawn):
		return err
	case code == problem.OutcomeUnknown:
		c.engine.options.Log.Error().Err(err).Msg("failed to learn the outcome of Redis writes")
	}

	for _, p := range f.programs {
		p.Fail(err)
		p.offer.isFinished = true
	}
	return nil
}

// finish gives p the result of its run in the primary.
func (c *Conn) finish(f *flight, p *Program, result *offer.Result) {
	p.Result = result.Result
	p.offer.isFinished = true
	p.mapID = f.mapID
	c.engine.noteResult(&p.Result)

	if result.Elapsed > 0 && result.Slowest < len(p.Calls) {
		p.Cost = rounds.Cost{Time: p.Cost.Time + result.Elapsed, Slowest: &p.Calls[result.Slowest]}
	}
	if p.MayWrite() {
		c.noteWrite(f.res.Replicas)
	}

	// The map may be full by the time that the client stores a job which it has taken here.
	left := rounds.Allowance{Bytes: c.allowance, Removed: f.removed}
	left.Apply(result.Change, p.Pops)
	c.allowance, f.removed = left.Bytes, left.Removed
}

// onVerdict records why the program has not run. hadScripts reports that the offer has carried its scripts.
func (s *offerState) onVerdict(reason offer.Reason, hadScripts bool) {
	if s.waitingSince.IsZero() {
		s.waitingSince = time.Now()
	}

	s.reason = reason
	s.isDeclined = !reason.IsTemporary() || time.Since(s.waitingSince) >= maxOfferWait ||
		(reason == offer.UnknownScript && hadScripts)
}
