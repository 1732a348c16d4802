package server

import (
	"context"
	"time"

	"understudy.example/client/redis/engine"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/sys/wake"
)

// standbyPollInterval is how often a blocked WAIT counts the standbys.
const standbyPollInterval = 100 * time.Millisecond

// WAIT numreplicas timeout
//
// A write is acknowledged only after all in-sync standbys have stored it, so wait blocks only while too few are in sync.
func (d *dispatcher) wait(args []string) resp.Reply {
	wanted, isCount := resp.ParseInteger(args[1])
	milliseconds, isTimeout := resp.ParseInteger(args[2])
	switch {
	case !isCount:
		return d.tx.deferReply(resp.ReplyNotInteger)
	case !isTimeout:
		return d.tx.deferReply(resp.Errorf("timeout is not an integer or out of range"))
	case milliseconds < 0:
		return d.tx.deferReply(resp.Errorf("timeout is negative"))
	case d.tx.isOpen: // As in Redis, it does not block there.
		return d.tx.runAfterCommit(func() resp.Reply { return d.countStandbys(wanted, time.Now()) })
	}

	d.pipeline.flush()
	start := time.Now()
	r := d.countStandbys(wanted, start)
	if !isFewer(r, wanted) || !d.server.options.Engine.CountsStandbys() {
		return r
	}

	waiting := d.server.draining
	if milliseconds > 0 {
		var cancel context.CancelFunc
		timeout := time.Duration(min(milliseconds, kv.MaxTTL.Milliseconds())) * time.Millisecond
		waiting, cancel = context.WithDeadline(waiting, start.Add(timeout))
		defer cancel()
	}

	d.pipeline.sendReplies()
	defer d.status.markBlocked()()
	for isFewer(r, wanted) && waiting.Err() == nil && !d.pipeline.in.HasLeft() {
		since := time.Now()
		if wake.Sleep(waiting, standbyPollInterval) == nil {
			r = d.countStandbys(wanted, since)
		}
	}

	if isFewer(r, wanted) && milliseconds == 0 { // Such a client would take any reply for a success.
		d.session.closing = true
		return responded{}
	}
	return r
}

// countStandbys returns the reply of [engine.Conn.Standbys].
func (d *dispatcher) countStandbys(wanted int64, since time.Time) resp.Reply {
	return d.pipeline.query(func(ctx context.Context, cluster *engine.Conn) (resp.Reply, error) {
		return cluster.Standbys(ctx, wanted, since)
	})
}

// isFewer reports whether r is a number below wanted.
func isFewer(r resp.Reply, wanted int64) bool {
	count, isCount := r.(int64)
	return isCount && count < wanted
}
