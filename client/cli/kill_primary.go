package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"understudy.example/client/cli/administration/node"
	"understudy.example/client/cli/availability"
	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	failoverPollInterval = 20 * time.Millisecond
	// otherMapsWait is how long -kill-primary waits for a pair's other maps once the selected map is in sync.
	otherMapsWait = 3 * time.Second
)

var errNoMap = errors.New("no maps exist yet: no node has joined")

// killPrimaryCommand implements -kill-primary.
type killPrimaryCommand struct {
	mapName string
}

func (c *killPrimaryCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "kill-primary",
		Short: "Kill the primary's process, and show the failover",
		Long: `

Outside the local cluster, the nodes must run with --allow-kill.

It first waits for the standbys to be in sync, and kills nothing if that takes
longer than 30s. The failover then gets 5s. --timeout replaces both.

With two nodes, it also waits up to 3s for the standbys of the other maps, and
then kills the primary even if they are not in sync.

With -o json, it reports the selected map in the format of the failover command.`,

		MapName: &c.mapName,
	}
}

// Run kills a map's primary and waits for its successor.
func (c *killPrimaryCommand) Run(ctx context.Context, s framework.Session) error {
	before, err := c.awaitStandbys(ctx, s)
	if err != nil {
		return err
	}
	if err := node.Kill(ctx, s, before.Primary); err != nil {
		return err
	}

	after, err := awaitFailover(ctx, s, before)
	switch {
	case err != nil && s.JSON: // Nothing has reported the kill yet.
		return fmt.Errorf("killed %s: %w", before.Primary, err)
	case err != nil:
		return err
	}

	report, change := availability.AwaitChange(ctx, s, before.Name, after.Epoch)
	if s.JSON {
		return show.JSON(s.Stdout, wire.PrimaryChangeResponse{
			Map:        after.Name,
			Kind:       string(registry.KindFailover),
			From:       before.Primary,
			To:         after.Primary,
			Epoch:      after.Epoch,
			TimelineMS: report.TimelineMS,
		})
	}
	return show.Takeover(s.Stdout, before.Primary, after, report, change)
}

// awaitStandbys waits until the selected map's primary can be killed, and returns that map's status.
//
// A pair's other maps lose their primary too, and a restarted node rejoins them at slightly different times. They get a
// short grace period, but cannot prevent the kill.
func (c *killPrimaryCommand) awaitStandbys(ctx context.Context, s framework.Session) (wire.MapStatus, error) {
	if _, err := c.awaitSelectedMap(ctx, s); err != nil {
		return wire.MapStatus{}, err
	}

	awaitPair(ctx, s)

	// The selected map may have lost its standby or changed its primary in the meantime.
	return c.awaitSelectedMap(ctx, s)
}

// awaitPair polls for up to [otherMapsWait] while the cluster is a pair in which some map lacks its standby.
func awaitPair(ctx context.Context, s framework.Session) {
	ctx, cancel := context.WithTimeout(ctx, min(otherMapsWait, s.Timeout))
	defer cancel()

	monitors := s.Monitors.Quiet()
	for ctx.Err() == nil {
		cluster, err := monitors.Cluster(ctx)
		needsStandby := func(m wire.MapStatus) bool { return lacksStandby(cluster, m) }
		if err != nil || !cluster.Pair || !slices.ContainsFunc(cluster.Maps, needsStandby) {
			return
		}
		_ = wake.Sleep(ctx, failoverPollInterval)
	}
}

// awaitSelectedMap polls until the selected map's standbys are in sync, and returns its status. Otherwise a second
// -kill-primary could kill the only in-sync replica while the first victim is still restarting.
func (c *killPrimaryCommand) awaitSelectedMap(ctx context.Context, s framework.Session) (wire.MapStatus, error) {
	wait := standbyWait(s)
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()

	m, needsStandby, err := c.mapToKill(ctx, s)
	if err != nil || !needsStandby {
		return m, err
	}

	name := m.Name
	s.Notify(fmt.Sprintf("waiting up to %s for a standby of map %s to be in sync", wait, name))
	for wake.Sleep(ctx, failoverPollInterval) == nil {
		m, needsStandby, err = c.mapToKill(ctx, s)
		if _, ok := errors.AsType[*admin.UnreachableError](err); ok && ctx.Err() == nil {
			return m, err
		}

		// Other errors are retried, because the monitors may be electing a leader.
		if err == nil && !needsStandby {
			return m, nil
		}
	}

	if errors.Is(ctx.Err(), context.Canceled) {
		return wire.MapStatus{}, ctx.Err()
	}
	return wire.MapStatus{}, problem.Errorf(problem.TooFewReplicas,
		"a standby of map %s is not in sync after %s, so nothing was killed: see understudy status", name, wait)
}

// mapToKill returns the selected map's status and the result of [lacksStandby]. It fails if the primary is unknown.
func (c *killPrimaryCommand) mapToKill(
	ctx context.Context, s framework.Session,
) (m wire.MapStatus, needsStandby bool, err error) {
	cluster, err := s.Monitors.Cluster(ctx)
	if err != nil {
		return m, false, err
	}
	if cluster.Leader == "" {
		return m, false, problem.Errorf(problem.NoPrimary,
			"the monitors have no leader, so the primary is unknown: retry in a second")
	}
	if len(cluster.Maps) == 0 {
		return m, false, errNoMap
	}

	name := cmp.Or(c.mapName, protocol.DefaultMapName)
	i := slices.IndexFunc(cluster.Maps, func(m wire.MapStatus) bool { return m.Name == name })
	if i < 0 {
		return m, false, protocol.NoSuchMapError(name)
	}

	m = cluster.Maps[i]
	if m.Primary == "" {
		return m, false, problem.Errorf(problem.NoPrimary, "map %s has no primary to kill: %s", name, m.Failover.Reason.Error())
	}
	return m, lacksStandby(cluster, m), nil
}

// lacksStandby reports whether an expected standby is out of sync. It returns false if the map can have only one
// replica, or if failover is limited, meaning that it covers a killed process but not a lost machine.
func lacksStandby(cluster wire.Cluster, m wire.MapStatus) bool {
	wantInSync := expectedReplicas(cluster, m)
	hasCandidate := m.Failover.Candidate != ""
	if wantInSync <= 1 || (hasCandidate && !m.Failover.Possible) {
		return false
	}

	// A standby that just died or restarted is still in the in-sync set but is not a candidate. While failover is
	// paused there is never a candidate, so only the node's state reveals this.
	inSync := slices.DeleteFunc(slices.Clone(m.InSync), func(name string) bool {
		isDown := func(n wire.NodeStatus) bool { return n.Name == name && n.State == protocol.StateUnreachable }
		return slices.Contains(m.Leaving, name) || slices.ContainsFunc(cluster.Nodes, isDown)
	})
	return len(inSync) < wantInSync || (!hasCandidate && !cluster.Settings.Paused)
}

// awaitFailover polls until the map has a serving primary in a later epoch, or times out. If the monitor reports that
// failover is impossible, it prints the reason and keeps waiting, because the killed node may restart. A reason that
// persists until the timeout becomes the error.
func awaitFailover(ctx context.Context, s framework.Session, before wire.MapStatus) (wire.MapStatus, error) {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()

	reason := ""
	for {
		current, err := currentStatus(ctx, s, before)
		switch {
		case err == nil && current.Epoch > before.Epoch && current.Serving:
			return current, nil
		case err == nil && failoverImpossible(current, before) && current.Failover.Reason.Error() != reason:
			reason = current.Failover.Reason.Error()
			s.Notify("no failover is possible now: " + reason)
		case err == nil && !failoverImpossible(current, before):
			reason = ""
		}

		if wake.Sleep(ctx, failoverPollInterval) != nil {
			return wire.MapStatus{}, noFailoverError(ctx, s, reason)
		}
	}
}

// currentStatus fetches the current status of the map described by before.
func currentStatus(ctx context.Context, s framework.Session, before wire.MapStatus) (wire.MapStatus, error) {
	cluster, err := s.Monitors.Cluster(ctx)
	if err != nil {
		return wire.MapStatus{}, err
	}
	for _, m := range cluster.Maps {
		if m.Map == before.Map {
			return m, nil
		}
	}
	return wire.MapStatus{}, errNoMap
}

// failoverImpossible reports whether the map is still in its old epoch and the monitor gives a reason why it cannot
// fail over. If there is a candidate, the limitation concerns only machine loss, and only a process was killed.
func failoverImpossible(current, before wire.MapStatus) bool {
	return current.Epoch == before.Epoch && current.Failover.Candidate == "" && current.Failover.Reason.Code != ""
}

// noFailoverError returns the error for a wait that ended without a failover. reason comes from the monitor and may be
// empty.
func noFailoverError(ctx context.Context, s framework.Session, reason string) error {
	switch {
	case errors.Is(ctx.Err(), context.Canceled):
		return ctx.Err()
	case reason != "":
		return problem.Errorf(problem.WouldLoseData, "no failover within %s: %s", s.Timeout, reason)
	}
	return problem.Errorf(problem.NoPrimary, "no failover within %s: see understudy status", s.Timeout)
}
