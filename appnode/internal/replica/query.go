package replica

import (
	"context"
	"runtime"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/rpc"
)

// commitQuery asks the primary up to where records are committed, for the linearizable reads of a
// standby. All reads that arrive before it is sent share it.
type commitQuery struct {
	done   chan struct{}
	commit kv.Header // of the answer
	err    error     // why there is none; both are set before done is closed
}

// readConfirmed returns the applied state once it holds what was committed at the primary when
// this call began, as the primary confirmed afterwards.
func (f *standby) readConfirmed(ctx context.Context) (*store.View, error) {
	q, err := f.joinQuery()
	if err != nil {
		return nil, err
	}
	select {
	case <-q.done:
	case <-ctx.Done():
		return nil, problem.RetryLater(problem.NotPrimary, "the caller went away before the primary had answered %s", f.opts.Name)
	}
	if q.err != nil {
		return nil, q.err
	}
	// After an override, a replica that has not heard of it may have other records with the same seqs. Its
	// revisions are lower.
	applied := func(v *store.View) bool { return v.Position().Seq >= q.commit.Seq && v.Revision() >= q.commit.Revision }
	if !f.published.await(ctx, f.settings.hold(), applied) {
		return nil, problem.RetryLater(problem.Overloaded, "%s has not applied record %d yet", f.opts.Name, q.commit.Seq)
	}
	return f.published.view.Load(), nil
}

// hurryCommit has the primary send its commit seq now, if a read needs a newer state than the published one.
// Otherwise the read could wait for commitDelay.
func (f *standby) hurryCommit(ready func(*store.View) bool) {
	if f.connected.Load() && !ready(f.published.view.Load()) {
		_, _ = f.joinQuery() // the read waits for the state, and not for the answer
	}
}

// joinQuery returns a query that is sent after this call.
func (f *standby) joinQuery() (*commitQuery, error) {
	core := f.core.lock()
	defer core.unlock()
	if f.stream == nil {
		return nil, core.notServing()
	}
	if f.query == nil {
		f.query = &commitQuery{done: make(chan struct{})}
		f.stream.queries.Ring()
	}
	return f.query, nil
}

// takeQuery returns the query that is to be sent now, nil if there is none.
func (f *standby) takeQuery() *commitQuery {
	core := f.core.lock()
	defer core.unlock()
	q := f.query
	f.query = nil
	return q
}

// sendQueries sends the queries of reads, one after the other, until ctx ends.
func (f *standby) sendQueries(ctx context.Context, s *incoming) {
	address, _ := f.opts.Address(s.primary) // it was known a moment ago
	client := rpc.NewClient(rpc.ClientOptions{Dial: f.opts.Dial, Address: address, Map: f.opts.Map, Conns: 1})
	defer client.Close()
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.queries:
		}
		// Reads that are about to arrive go first: one query then serves them all. Where there
		// are none, this takes no time.
		runtime.Gosched()
		if q := f.takeQuery(); q != nil {
			q.commit, q.err = f.commitOf(ctx, client, s.epoch)
			close(q.done)
		}
	}
}

// commitOf returns the header of the state that the primary of an epoch shows. An empty transaction is a
// linearizable read, so the primary answers it after a confirm round.
func (f *standby) commitOf(ctx context.Context, primary *rpc.Client, epoch protocol.Epoch) (kv.Header, error) {
	hold := f.settings.hold()
	ctx, cancel := context.WithTimeout(access.WithPeer(ctx, access.Peer{}), hold)
	defer cancel()
	// A new primary refuses reads until its epoch-start is committed. That shows here, too.
	f.published.await(ctx, hold, func(v *store.View) bool { return v.Position().Epoch >= epoch })
	res, err := primary.Txn(ctx, &kv.Txn{Map: f.opts.Map})
	if err != nil {
		return kv.Header{}, problem.RetryLater(problem.NotPrimary, "%s got no answer from the primary: %v", f.opts.Name, err)
	}
	return res.Header, nil
}
