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

// WaitReady waits until every map has a serving primary and the configured number of in-sync replicas. With a witness,
// each monitor must also be able to survive the loss of the other. It returns an error describing the unmet condition
// if ctx is done first, or if a process has exited and will not respawn. With [Options.ConfirmMoves], it also confirms
// the nodes' new addresses, as an operator would.
func (c *Cluster) WaitReady(ctx context.Context) error {
	for {
		status, err := c.Status(ctx)
		cause := checkReady(status, c.opts.ReplicationFactor)
		if err != nil {
			cause = fmt.Errorf("no monitor responded: %w", err)
		}
		if cause == nil {
			return nil
		}
		if dead := c.describeDeadProcess(); dead != "" {
			return errors.New(dead)
		}
		if c.opts.ConfirmMoves {
			c.confirmNodeMoves(ctx)
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("the cluster is not ready: %w (the logs are in %s)", cause, c.opts.Dir)
		case <-time.After(pollInterval):
		}
	}
}

// checkReady returns an error describing the first unmet readiness condition.
func checkReady(status wire.Cluster, replicas int) error {
	switch {
	case status.Leader == "":
		return errors.New("no leader yet") // the rest of the status may be stale
	case len(status.Maps) == 0:
		return errors.New("no node has joined yet")
	}
	for _, m := range status.Maps {
		switch {
		case m.Primary == "":
			return fmt.Errorf("map %s has no primary: %s", m.Name, m.Failover.Reason.Error())
		case !m.Serving:
			return fmt.Errorf("%s is the primary of map %s but is not serving yet", m.Primary, m.Name)
		case len(m.InSync) < replicas:
			return fmt.Errorf("map %s needs %d in-sync replicas, has %s", m.Name, replicas, strings.Join(m.InSync, ", "))
		}
	}
	for _, m := range status.MonitorProcesses() {
		if m.WitnessFault != "" {
			return errors.New(m.WitnessFault)
		}
	}
	return nil
}

// describeDeadProcess describes a process that has exited and will not respawn. It returns "" if there is none.
func (c *Cluster) describeDeadProcess() string {
	for _, p := range c.processes {
		if exitStatus := p.lastExit(); exitStatus != "" && !c.shouldRespawn(p) {
			return fmt.Sprintf("%s exited (%s); see %s", p.name, exitStatus, p.logFile)
		}
	}
	return ""
}

// WaitConverged waits until the cluster is ready and all in-sync replicas have committed up to the same position. The
// cluster must have a single map and no concurrent writers.
func (c *Cluster) WaitConverged(ctx context.Context) error {
	return c.await(ctx, "the replicas do not agree", c.comparePositions)
}

// WaitHealthy waits until [Diagnose] reports no problem.
func (c *Cluster) WaitHealthy(ctx context.Context) error {
	return c.await(ctx, "the cluster is unhealthy", func(ctx context.Context) (string, error) {
		status, err := c.Status(ctx)
		return Diagnose(status, c.opts.ReplicationFactor), err
	})
}

// WaitMonitorReady is like [Cluster.WaitReady], but also waits until the first monitor passes its readiness check. If the
// nodes were slow to start, it defers failovers for a grace period.
func (c *Cluster) WaitMonitorReady(ctx context.Context) error {
	return c.await(ctx, "the monitor is not ready", func(ctx context.Context) (string, error) {
		return "", c.get(ctx, c.MonitorURL()+"/readyz", nil)
	})
}

// await polls until the cluster is ready and check returns "" and no error. If ctx is done first, it returns the last
// result as an error prefixed with failure.
func (c *Cluster) await(ctx context.Context, failure string, check func(context.Context) (string, error)) error {
	for {
		if err := c.WaitReady(ctx); err != nil {
			return err
		}
		reason, err := check(ctx)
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
