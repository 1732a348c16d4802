package lock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
)

// holdSuffix ends the second key of a contender with a Hold. It is created with the first, so it is ahead of all
// later contenders. Before the program starts it gets a lease of its own, which is never renewed. So the
// lock stays taken even if this machine is lost, and no process has to wait for the end.
const holdSuffix = "-hold"

var errGone = errors.New("its key was deleted, its lease has ended, or its map was dropped")

// claim is a place in the queue.
type claim struct {
	Options
	lease   kv.LeaseID // 0: none was granted
	key     string
	created kv.Revision
	renewed time.Time // when the last successful renewal was sent
}

func (c *claim) queue() string { return c.Name + "/" }

// acquire returns when the claim is the first of its queue, and was renewed a moment ago.
func (c *claim) acquire(ctx context.Context) error {
	if err := c.join(ctx); err != nil {
		return err
	}
	if err := c.await(ctx); err != nil || c.Hold == 0 {
		return err
	}
	put := kv.Op{Kind: kv.OpPut, Key: c.key + holdSuffix, Value: c.Holder + ", with -hold " + c.Hold.String(), TTL: c.Hold}
	res, err := c.Service.Txn(ctx, &kv.Txn{Map: c.Map, If: []kv.Cond{kv.Exists(c.key)}, Then: []kv.Op{put}})
	switch {
	case err != nil:
		return fmt.Errorf("hold the lock %s: %w", kv.Quote(c.Name), err)
	case !res.Succeeded:
		return c.notStarted(errGone)
	}
	return c.await(ctx) // the write may have waited for a failover
}

func (c *claim) join(ctx context.Context) error {
	c.renewed = time.Now()
	res, err := c.Service.Txn(ctx, &kv.Txn{Map: c.Map, Then: []kv.Op{{Kind: kv.OpGrant, TTL: c.TTL}}})
	if err != nil {
		return fmt.Errorf("ask for the lock %s: %w", kv.Quote(c.Name), err)
	}
	c.lease = res.Op(0).Lease.ID
	c.key = c.queue() + strconv.FormatUint(uint64(c.lease), 16)
	puts := []kv.Op{{Kind: kv.OpPut, Key: c.key, Value: c.Holder, Lease: c.lease}}
	if c.Hold > 0 {
		puts = append(puts, kv.Op{Kind: kv.OpPut, Key: c.key + holdSuffix, Value: c.Holder, Lease: c.lease})
	}
	// By the condition, the map sees that a lock hangs on the lease. If it fails, the renewal misses the key.
	if res, err = c.Service.Txn(ctx, &kv.Txn{Map: c.Map, If: []kv.Cond{kv.Absent(c.key)}, Then: puts}); err != nil {
		return fmt.Errorf("ask for the lock %s: %w", kv.Quote(c.Name), err)
	}
	c.created = res.Revision
	return nil
}

// await waits for the claim's turn. It gives up after errors for the whole time of the lease, even if
// that is renewed: a claim that cannot start must not stay ahead of the others.
func (c *claim) await(ctx context.Context) error {
	for said, well := false, c.renewed; ; {
		next := time.Now().Add(c.interval())
		ahead, at, err := c.look(ctx)
		if err == nil && ahead == nil && time.Since(c.renewed) > c.TTL/4 { // SIGTERM could come before the next renewal
			err = errors.New("the answers take too long for this -ttl")
		}
		if err == nil {
			well = c.renewed
		}
		switch {
		case err == nil && ahead == nil:
			return nil
		case errors.Is(err, errGone), err != nil && time.Since(well) >= c.TTL:
			return c.notStarted(err)
		case err != nil:
		case c.NoWait:
			return problem.Errorf(problem.PreconditionFailed, "the lock %s is taken, so the command was not started: %s", kv.Quote(c.Name), describe(ahead))
		default:
			if !said {
				said = true
				c.Say(fmt.Sprintf("waiting for the lock %s: %s", kv.Quote(c.Name), describe(ahead)))
			}
			if c.deleted(ctx, ahead.Key, at, next) {
				continue
			}
		}
		if err := wake.Sleep(ctx, time.Until(next)); err != nil {
			return err
		}
	}
}

func (c *claim) notStarted(why error) error {
	return problem.Errorf(problem.NoPrimary, "the place in the queue for the lock %s was lost, so the command was not started: %v", kv.Quote(c.Name), why)
}

// describe says who is ahead.
func describe(e *kv.Entry) string {
	if e.Lease == 0 {
		return fmt.Sprintf("the key %s has no lease, and counts as a holder until it is deleted; use a name under which there is no data", kv.Quote(e.Key))
	}
	return fmt.Sprintf("%s is ahead, with the key %s", kv.Quote(cmp.Or(e.Value, "a client of etcd")), kv.Quote(e.Key))
}

// look renews the lease. It returns the youngest key that is older than the claim, if there is one, and
// the revision of that state.
func (c *claim) look(ctx context.Context) (ahead *kv.Entry, at kv.Revision, err error) {
	sent := time.Now()
	if err := c.renew(ctx); err != nil {
		return nil, 0, err
	}
	res, err := c.Service.Range(ctx, &kv.RangeRequest{Map: c.Map, Key: c.queue(), End: kv.PrefixEnd(c.queue())})
	if err != nil {
		return nil, 0, err
	}
	defer res.Close()
	for there := false; ; {
		entries, err := res.Next(ctx)
		switch {
		case err != nil:
			return nil, 0, err
		case len(entries) == 0 && !there:
			return nil, 0, errGone
		case len(entries) == 0:
			c.renewed = sent
			return ahead, res.Revision, nil
		}
		for _, e := range entries {
			if e.Key == c.key { // a forced takeover or a restore may have changed its revision
				there = e.Create == c.created
			}
			if e.Create < c.created && (ahead == nil || e.Create > ahead.Create) {
				ahead = e
			}
		}
	}
}

// deleted reports whether a key is deleted after a revision and before a time. After an error the caller
// looks again in any case.
func (c *claim) deleted(ctx context.Context, key string, after kv.Revision, until time.Time) bool {
	ctx, cancel := context.WithDeadline(ctx, until)
	defer cancel()
	w, err := c.Service.Watch(ctx, &kv.WatchRequest{Map: c.Map, Key: key, After: after})
	if err != nil {
		return false
	}
	defer w.Close()
	for {
		e, err := w.Next(ctx, c.TTL)
		if err != nil || slices.ContainsFunc(e.Entries, (*kv.Entry).Deleted) {
			return err == nil
		}
	}
}

// renew returns errGone if the claim does not count any more.
func (c *claim) renew(ctx context.Context) error {
	res, err := c.Service.Lease(ctx, &kv.LeaseRequest{Map: c.Map, ID: c.lease, Renew: true, Keys: true})
	if c.isGone(err) || err == nil && (len(res.Leases) == 0 || !slices.Contains(res.Leases[0].Keys, c.key)) {
		return errGone
	}
	return err
}

// isGone returns true if a request has failed because the lease or its whole map is not there any more.
func (c *claim) isGone(err error) bool {
	code := problem.CodeOf(err)
	return code == problem.LeaseNotFound || code == problem.NotFound || err != nil && c.Dropped(c.Map)
}

// leave ends the lease, and with it the claim.
func (c *claim) leave(ctx context.Context) {
	if c.lease == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
	defer cancel()
	_, err := c.Service.Txn(ctx, &kv.Txn{Map: c.Map, Then: []kv.Op{{Kind: kv.OpRevoke, Lease: c.lease}}})
	if err != nil && !c.isGone(err) {
		c.Say(fmt.Sprintf("the release of the lock %s was not confirmed: it ends with its lease of %s", kv.Quote(c.Name), c.TTL))
	}
}
