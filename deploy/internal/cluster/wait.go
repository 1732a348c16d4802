package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"understudy.example/pkg/transport/wire"
)

const readyPoll = 20 * time.Millisecond

// WaitReady waits until a primary serves and as many copies as are wanted are
// in sync. When ctx ends first, or a process ended that will not be started
// again, the error says what is missing. With [Options.Moved] it orders what an
// operator would: that copies in sync count at the addresses of this start.
func (c *Cluster) WaitReady(ctx context.Context) error {
	for {
		view, err := c.View(ctx)
		lack := missing(view, c.opts.WantCopies)
		if err != nil {
			lack = "the monitor does not answer: " + err.Error()
		}
		if lack == "" {
			return nil
		}
		if dead := c.dead(); dead != "" {
			return errors.New(dead)
		}
		if c.opts.Moved {
			c.orderMoves(ctx)
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("the cluster is not ready: %s (the logs are in %s)", lack, c.opts.Dir)
		case <-time.After(readyPoll):
		}
	}
}

// missing says what a cluster lacks to be ready, or "".
func missing(view wire.Cluster, copies int) string {
	switch {
	case view.Leader == "":
		return "no monitor leads yet" // and what they show may be an older state
	case len(view.Maps) == 0:
		return "no node has joined yet"
	}
	for _, m := range view.Maps {
		switch {
		case m.Primary == "":
			return fmt.Sprintf("map %s has no primary: %s", m.Name, m.Failover.Reason)
		case !m.Serving:
			return fmt.Sprintf("%s is the primary of map %s, but does not serve yet", m.Primary, m.Name)
		case len(m.InSync) < copies:
			return fmt.Sprintf("%d copies of map %s are wanted, and in sync are %s", copies, m.Name, strings.Join(m.InSync, ", "))
		}
	}
	return ""
}

// dead names a process that has ended for good, or "".
func (c *Cluster) dead() string {
	for _, p := range c.processes {
		if end := p.ended(); end != "" && !c.comesBack(p) {
			return fmt.Sprintf("%s has ended (%s); its log is %s", p.name, end, p.log)
		}
	}
	return ""
}

// WaitQuiet waits until the cluster is ready and all copies are at one position,
// everything of it committed. Nobody may write meanwhile.
func (c *Cluster) WaitQuiet(ctx context.Context) error {
	return c.await(ctx, "the replicas do not agree", c.differ)
}

// WaitWell waits until nothing ails the cluster, see [Ailment].
func (c *Cluster) WaitWell(ctx context.Context) error {
	return c.await(ctx, "the cluster is not well", func(ctx context.Context) (string, error) {
		view, err := c.View(ctx)
		return Ailment(view, c.opts.WantCopies), err
	})
}

// await waits until the cluster is ready, and nothing keeps it from more than that.
func (c *Cluster) await(ctx context.Context, otherwise string, obstacle func(context.Context) (string, error)) error {
	for {
		if err := c.WaitReady(ctx); err != nil {
			return err
		}
		what, err := obstacle(ctx)
		if err == nil && what == "" {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s: %w", otherwise, cmp.Or(err, errors.New(what)))
		case <-time.After(readyPoll):
		}
	}
}
