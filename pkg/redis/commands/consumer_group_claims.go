package commands

import (
	"math"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// claimOptions holds the options of XCLAIM.
type claimOptions struct {
	time           int64 // of the deliveries, in Unix milliseconds
	count          int64 // of the deliveries; negative unless it is given
	lastID         collection.StreamID
	force, justIDs bool
}

func parseClaimOptions(args words, now int64) claimOptions {
	o := claimOptions{time: now, count: -1}
	for len(args) > 0 {
		switch hasValue := len(args) >= 2; {
		case args.accept("FORCE"):
			o.force = true
		case args.accept("JUSTID"):
			o.justIDs = true
		case hasValue && args.accept("IDLE"):
			o.time = now - integerOr(args.next(), "ERR Invalid IDLE option argument for XCLAIM")
		case hasValue && args.accept("TIME"):
			o.time = integerOr(args.next(), "ERR Invalid TIME option argument for XCLAIM")
		case hasValue && args.accept("RETRYCOUNT"):
			o.count = integerOr(args.next(), "ERR Invalid RETRYCOUNT option argument for XCLAIM")
		case hasValue && args.accept("LASTID"):
			o.lastID = streamIDArg(args.next(), 0)
		default:
			executor.Raise(resp.Errorf("Unrecognized XCLAIM option '%.64s'", args[0]))
		}
	}

	if o.time < 0 || o.time > now { // Redis tolerates this, because the client's clock may differ.
		o.time = now
	}
	return o
}

// XCLAIM key group consumer min-idle-time id [id ...] [IDLE milliseconds] [TIME unix-milliseconds]
// [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID id]
func xclaim(c *executor.Call) resp.Reply {
	g := openGroup(c, 0, c.Args[2], noGroup)
	minIdle := integerOr(c.Args[4], "ERR Invalid min-idle-time argument for XCLAIM")
	ids, options := leadingStreamIDs(c.Args[5:])
	o := parseClaimOptions(options, c.Now().UnixMilli())

	if o.lastID.Compare(g.LastID()) > 0 {
		g.SetLastID(o.lastID)
	}

	batch := newDeliveryBatch(c, 0, g, c.Args[3])
	batch.justIDs = o.justIDs
	batch.takesAll = true // The client may next delete the previous owner, and with it whatever was left out.
	for _, id := range g.EachEntry(ids) {
		d, isPending := g.Delivery(id)
		switch {
		case !g.Stream.Has(id):
			g.Acknowledge(id)
			continue
		case !isPending && o.force:
			d.Count = 1
		case !isPending || idleTime(c, d.Time) < minIdle:
			continue
		}

		batch.tryAdd(id)
		d = batch.redelivery(d)
		d.Time = o.time
		if o.count >= 0 {
			d.Count = o.count
		}
		g.Deliver(d)
	}
	return batch.finish()
}

// These are Redis's constants for XAUTOCLAIM.
const (
	defaultAutoClaimCount = 100
	maxAutoClaimCount     = math.MaxInt64 / 16
	attemptsPerClaim      = 10
)

func parseAutoClaimOptions(args words) (count int64, justIDs bool) {
	const replyBadCount = "ERR COUNT must be > 0"

	count = defaultAutoClaimCount
	for len(args) > 0 {
		if args.accept("JUSTID") {
			justIDs = true
			continue
		}

		args.expect("COUNT")
		count = integerAtLeast(args.next(), 1, replyBadCount)
		executor.Check(count <= maxAutoClaimCount, replyBadCount)
	}
	return count, justIDs
}

// XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]
func xautoclaim(c *executor.Call) resp.Reply {
	minIdle := integerOr(c.Args[4], "ERR Invalid min-idle-time argument for XAUTOCLAIM")
	interval := parseStreamInterval(c.Args[5], "+")
	count, justIDs := parseAutoClaimOptions(c.Args[6:])

	g := openGroup(c, 0, c.Args[2], noGroup)
	batch := newDeliveryBatch(c, 0, g, c.Args[3])
	batch.justIDs = justIDs

	var deleted []resp.Reply
	stopAt := func(cursor collection.StreamID) resp.Reply {
		return []resp.Reply{cursor.String(), batch.finish(), deleted}
	}

	// The candidate after the last attempt only serves as the cursor.
	attempts := atMost(count*attemptsPerClaim, maxDeliveredEntries)
	candidates := g.Pending().IDs(limitSpan(interval.spanIn(g.Pending()), 0, int64(attempts+1)))
	wanted := atMost(count, batch.quota.entries)

	for i, id := range g.EachEntry(candidates) {
		if i == attempts || len(batch.replies)+len(deleted) == wanted || (i > 0 && c.ShouldStop()) {
			return stopAt(id)
		}

		switch d, _ := g.Delivery(id); {
		case !g.Stream.Has(id):
			g.Acknowledge(id)
			deleted = append(deleted, id.String())
		case idleTime(c, d.Time) >= minIdle:
			if !batch.tryAdd(id) {
				return stopAt(id)
			}
			g.Deliver(batch.redelivery(d))
		}
	}
	return stopAt(minStreamID)
}
