package main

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
	"understudy.example/pkg/transport/wire"
)

// This file has the actions with which operators try out a failover: -kill, -kill-primary and -freeze.

const takeoverPollInterval = 20 * time.Millisecond

var errNoMap = errors.New("there is no map yet: no node has joined")

// kill kills the process of the node that the operand names. It ignores -o json.
func (r runner) kill(ctx context.Context) error { return r.killNode(ctx, r.args.operand) }

func (r runner) killNode(ctx context.Context, name string) error {
	path := pathNodes + "/" + url.PathEscape(name) + "/kill"
	killed, err := admin.Order[wire.Killed](ctx, r.monitors, http.MethodPost, path, nil)
	if err == nil {
		_, err = fmt.Fprintln(r.Stdout, "killed "+killed.Node)
	}
	return err
}

// killPrimary kills the primary of a map, and waits for a new one.
func (r runner) killPrimary(ctx context.Context) error {
	cluster, err := r.monitors.Cluster(ctx)
	if err != nil {
		return err
	}
	if cluster.Leader == "" {
		return problem.Errorf(problem.NoPrimary,
			"the monitors have no leader, so the primary is not certain: try again in a second")
	}
	if len(cluster.Maps) == 0 {
		return errNoMap
	}
	name := cmp.Or(r.args.mapName, protocol.DefaultMapName)
	i := slices.IndexFunc(cluster.Maps, func(m wire.MapView) bool { return m.Name == name })
	if i < 0 {
		return protocol.NoMap(name)
	}
	before := cluster.Maps[i]
	if before.Primary == "" {
		return problem.Errorf(problem.NoPrimary, "map %s has no primary to kill: %s", name, before.Failover.Reason)
	}
	if err := r.killNode(ctx, before.Primary); err != nil {
		return err
	}
	after, err := r.awaitTakeover(ctx, before)
	if err != nil {
		return err
	}
	report, change := r.awaitWait(ctx, name, after.Epoch)
	return show.Takeover(r.Stdout, before.Primary, after, report, change)
}

// awaitTakeover polls until the map has a serving primary in a later epoch, or the timeout ends. If the monitor
// reports that no failover is possible, it prints the reason and keeps waiting: the killed node may start again. A
// reason that still holds at the timeout becomes the error.
func (r runner) awaitTakeover(ctx context.Context, before wire.MapView) (wire.MapView, error) {
	ctx, cancel := context.WithTimeout(ctx, r.args.timeout)
	defer cancel()
	reason := ""
	for {
		now, err := r.currentView(ctx, before)
		switch {
		case err == nil && now.Epoch > before.Epoch && now.Serving:
			return now, nil
		case err == nil && failoverImpossible(now, before) && now.Failover.Reason != reason:
			reason = now.Failover.Reason
			fmt.Fprintln(r.Stderr, "client: no failover is possible now: "+reason)
		case err == nil && !failoverImpossible(now, before):
			reason = ""
		}
		select {
		case <-ctx.Done():
			return wire.MapView{}, r.noTakeoverError(ctx, reason)
		case <-time.After(takeoverPollInterval):
		}
	}
}

// currentView reads the current status of the map that before describes.
func (r runner) currentView(ctx context.Context, before wire.MapView) (wire.MapView, error) {
	cluster, err := r.monitors.Cluster(ctx)
	if err != nil {
		return wire.MapView{}, err
	}
	for _, m := range cluster.Maps {
		if m.Map == before.Map {
			return m, nil
		}
	}
	return wire.MapView{}, errNoMap
}

// failoverImpossible reports whether the map is still in its old epoch, and the monitor gives a reason why it cannot
// fail over. A failover with a candidate is limited only for the loss of a machine, and just a process was killed.
func failoverImpossible(now, before wire.MapView) bool {
	return now.Epoch == before.Epoch && now.Failover.Candidate == "" && now.Failover.Reason != ""
}

// noTakeoverError returns the error for a wait that ended without a takeover. reason is the monitor's, and may be
// empty.
func (r runner) noTakeoverError(ctx context.Context, reason string) error {
	switch {
	case errors.Is(ctx.Err(), context.Canceled):
		return ctx.Err()
	case reason != "":
		return problem.Errorf(problem.WouldLoseData, "no failover within %s: %s", r.args.timeout, reason)
	}
	return problem.Errorf(problem.NoPrimary, "no failover within %s: see client -status", r.args.timeout)
}

// freeze stops the process of a node or a monitor for the duration of -for.
func (r runner) freeze(ctx context.Context) error {
	order := wire.Freeze{For: protocol.Duration(r.args.freezeDuration)}
	return sendOrder(ctx, r, http.MethodPost, r.operandPath(pathNodes)+"/freeze", order, func(f wire.Freeze) string {
		return fmt.Sprintf("%s is frozen for %s", f.Node, time.Duration(f.For))
	})
}
