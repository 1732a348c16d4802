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

const pollInterval = 20 * time.Millisecond

// WaitReady waits until every map has a primary that serves, and the wanted number of copies in sync. If a bucket
// votes, each monitor must also be able to go on without the other. It fails if ctx ends first, or if a process has
// exited and will not respawn. The error then says what is missing. With [Options.Moved] it also has the monitors
// accept the nodes at their new addresses, as an operator would.
func (c *Cluster) WaitReady(ctx context.Context) error {
	for {
		view, err := c.View(ctx)
		cause := checkReady(view, c.opts.ReplicationFactor)
		if err != nil {
			cause = fmt.Errorf("the monitor does not answer: %w", err)
		}
		if cause == nil {
			return nil
		}
		if dead := c.describeDeadProcess(); dead != "" {
			return errors.New(dead)
		}
		if c.opts.Moved {
			c.orderMoves(ctx)
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("the cluster is not ready: %w (the logs are in %s)", cause, c.opts.Dir)
		case <-time.After(pollInterval):
		}
	}
}

// checkReady returns an error for the first condition of readiness that a cluster does not meet.
func checkReady(view wire.Cluster, copies int) error {
	switch {
	case view.Leader == "":
		return errors.New("no monitor leads yet") // the rest of the view may be out of date
	case len(view.Maps) == 0:
		return errors.New("no node has joined yet")
	}
	for _, m := range view.Maps {
		switch {
		case m.Primary == "":
			return fmt.Errorf("map %s has no primary: %s", m.Name, m.Failover.Reason)
		case !m.Serving:
			return fmt.Errorf("%s is the primary of map %s, but does not serve yet", m.Primary, m.Name)
		case len(m.InSync) < copies:
			return fmt.Errorf("%d copies of map %s are wanted, and in sync are %s", copies, m.Name, strings.Join(m.InSync, ", "))
		}
	}
	for _, m := range view.MonitorProcesses() {
		if m.WitnessFault != "" {
			return errors.New(m.WitnessFault)
		}
	}
	return nil
}

// describeDeadProcess describes a process that has exited and will not respawn. It returns "" if there is none.
func (c *Cluster) describeDeadProcess() string {
	for _, p := range c.processes {
		if end := p.lastExit(); end != "" && !c.respawns(p) {
			return fmt.Sprintf("%s has ended (%s); its log is %s", p.name, end, p.logFile)
		}
	}
	return ""
}

// WaitQuiet waits until the cluster is ready, and all in-sync copies have the same position and have committed up
// to it. The cluster must have only one map, and clients must not write meanwhile.
func (c *Cluster) WaitQuiet(ctx context.Context) error {
	return c.await(ctx, "the replicas do not agree", c.comparePositions)
}

// WaitHealthy waits until [Diagnose] finds nothing wrong.
func (c *Cluster) WaitHealthy(ctx context.Context) error {
	return c.await(ctx, "the cluster is not well", func(ctx context.Context) (string, error) {
		view, err := c.View(ctx)
		return Diagnose(view, c.opts.ReplicationFactor), err
	})
}

// await polls until the cluster is ready and obstacle returns "" without an error. If ctx ends first, the last
// obstacle is returned as an error that begins with failure.
func (c *Cluster) await(ctx context.Context, failure string, obstacle func(context.Context) (string, error)) error {
	for {
		if err := c.WaitReady(ctx); err != nil {
			return err
		}
		reason, err := obstacle(ctx)
		if err == nil && reason == "" {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s: %w", failure, cmp.Or(err, errors.New(reason)))
		case <-time.After(pollInterval):
		}
	}
}
