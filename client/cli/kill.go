package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// This file implements the failover testing commands: -kill-primary, node kill and node freeze.

const failoverPollInterval = 20 * time.Millisecond

var errNoMap = errors.New("no maps exist yet: no node has joined")

// kill kills the node given by the operand.
func (r runner) kill(ctx context.Context) error { return r.killNode(ctx, r.args.operand) }

func (r runner) killNode(ctx context.Context, name string) error {
	path := pathNodes + "/" + url.PathEscape(name) + "/kill"
	killed, err := admin.Send[wire.KillResponse](ctx, r.monitors, http.MethodPost, path, nil)
	if err == nil {
		_, err = fmt.Fprintln(r.Stdout, "killed "+killed.Node)
	}
	return err
}

// killPrimary kills a map's primary and waits for its successor.
func (r runner) killPrimary(ctx context.Context) error {
	before, err := r.awaitStandbys(ctx)
	if err != nil {
		return err
	}
	if err := r.killNode(ctx, before.Primary); err != nil {
		return err
	}
	after, err := r.awaitFailover(ctx, before)
	if err != nil {
		return err
	}
	report, change := r.awaitChange(ctx, before.Name, after.Epoch)
	return show.Takeover(r.Stdout, before.Primary, after, report, change)
}

// awaitStandbys polls until the selected map's standbys are in sync, and returns its status. Otherwise a second
// -kill-primary could kill the only in-sync replica while the first victim is still restarting.
func (r runner) awaitStandbys(ctx context.Context) (wire.MapStatus, error) {
	wait := r.args.standbyWait()
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()

	m, needsStandby, err := r.mapToKill(ctx)
	if err != nil || !needsStandby {
		return m, err
	}
	name := m.Name
	r.notify(fmt.Sprintf("waiting up to %s for a standby of map %s to be in sync", wait, name))
	for wake.Sleep(ctx, failoverPollInterval) == nil {
		m, needsStandby, err = r.mapToKill(ctx)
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
func (r runner) mapToKill(ctx context.Context) (m wire.MapStatus, needsStandby bool, err error) {
	cluster, err := r.monitors.Cluster(ctx)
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
	name := cmp.Or(r.args.mapName, protocol.DefaultMapName)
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

// expectedReplicas returns how many replicas of a map are in sync once all nodes are healthy.
func expectedReplicas(cluster wire.Cluster, m wire.MapStatus) int {
	return min(cluster.Settings.ReplicationFactor, len(m.Members)+len(m.Spares))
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
func (r runner) awaitFailover(ctx context.Context, before wire.MapStatus) (wire.MapStatus, error) {
	ctx, cancel := context.WithTimeout(ctx, r.args.timeout)
	defer cancel()
	reason := ""
	for {
		current, err := r.currentStatus(ctx, before)
		switch {
		case err == nil && current.Epoch > before.Epoch && current.Serving:
			return current, nil
		case err == nil && failoverImpossible(current, before) && current.Failover.Reason.Error() != reason:
			reason = current.Failover.Reason.Error()
			r.notify("no failover is possible now: " + reason)
		case err == nil && !failoverImpossible(current, before):
			reason = ""
		}
		select {
		case <-ctx.Done():
			return wire.MapStatus{}, r.noFailoverError(ctx, reason)
		case <-time.After(failoverPollInterval):
		}
	}
}

// currentStatus fetches the current status of the map described by before.
func (r runner) currentStatus(ctx context.Context, before wire.MapStatus) (wire.MapStatus, error) {
	cluster, err := r.monitors.Cluster(ctx)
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
func (r runner) noFailoverError(ctx context.Context, reason string) error {
	switch {
	case errors.Is(ctx.Err(), context.Canceled):
		return ctx.Err()
	case reason != "":
		return problem.Errorf(problem.WouldLoseData, "no failover within %s: %s", r.args.timeout, reason)
	}
	return problem.Errorf(problem.NoPrimary, "no failover within %s: see understudy status", r.args.timeout)
}

func checkFreeze(args *arguments) error {
	if args.operand == "" || args.freezeDuration <= 0 {
		return errors.New("a name and a positive --for are required")
	}
	return nil
}

// freeze suspends a node or monitor process for the duration given by --for.
func (r runner) freeze(ctx context.Context) error {
	req := wire.Freeze{Duration: protocol.Duration(r.args.freezeDuration)}
	return sendRequest(ctx, r, http.MethodPost, r.operandPath(pathNodes)+"/freeze", req, func(f wire.Freeze) string {
		return fmt.Sprintf("%s is frozen for %s", f.Node, time.Duration(f.Duration))
	})
}
