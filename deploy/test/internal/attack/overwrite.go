package attack

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/wire"
)

// overwriter rewrites longKey before each call of a burst. Otherwise all unread responses would share one value that
// the map retains anyway. It writes as the neighbour, because the attacker's quota is soon exhausted.
type overwriter struct {
	sem  chan struct{} // held during a call; guards the fields below
	conn conn
	put  message
	err  error // first write error
}

// shouldOverwrite reports whether the value is overwritten between the calls of the burst.
func (f *flood) shouldOverwrite() bool {
	return f.setup.AfterOverwrites != nil && f.cell.Caller == Writer && !f.cell.IsAnonymous() &&
		f.burst.mode == unread && f.burst.weight == largeBytes
}

func newOverwriter(ctx context.Context, s Setup) (*overwriter, error) {
	c, err := httpProtocol().connect(ctx, s.From(0), s.Target, s.Neighbour)
	if err != nil {
		return nil, fmt.Errorf("connect to overwrite the value: %w", err)
	}
	return &overwriter{sem: make(chan struct{}, 1), conn: c, put: httpPut(longKey, filler(kv.MaxValue))}, nil
}

// send sends one call of the burst. If the burst overwrites, each call requests a distinct value.
func (f *flood) send(ctx context.Context, c conn, m message) error {
	o := f.overwriter
	if o == nil {
		return c.send(m, f.burst.mode != unfinished)
	}
	o.sem <- struct{}{}
	defer func() { <-o.sem }()
	if o.err == nil {
		_, o.err = exchange(o.conn, o.put)
	}
	if o.err != nil {
		return o.err
	}
	revision, err := strconv.ParseInt(o.conn.(*httpConn).last.Header.Get(wire.HeaderRevision), 10, 64)
	if err != nil {
		o.err = err
		return err
	}
	p := f.parameters
	p.since, p.resume = revision-1, true
	defer sleep(ctx, 5*time.Millisecond) // Let the server read the value.
	return c.send(f.cell.Protocol.message(f.burst.kind, p), true)
}

// check waits for the current call and returns an error if a write has failed. o may be nil.
func (o *overwriter) check() error {
	if o == nil {
		return nil
	}
	o.sem <- struct{}{}
	defer func() { <-o.sem }()
	if o.err != nil {
		return fmt.Errorf("the neighbour cannot overwrite the value: %w", o.err)
	}
	return nil
}
