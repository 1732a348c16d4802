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
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	takeoverPoll = 20 * time.Millisecond
	historyPoll  = 100 * time.Millisecond
	// recordedWithin bounds the wait for the history. The monitor writes a takeover to it after the
	// first answer of the new primary, or after a second.
	recordedWithin = 5 * time.Second
)

// kill kills the process of a node. It prints no JSON.
func (a action) kill(ctx context.Context) error { return a.killNode(ctx, a.in.operand) }

func (a action) killNode(ctx context.Context, name string) error {
	killed, err := admin.Order[wire.Killed](ctx, a.api, http.MethodPost, pathNodes+"/"+url.PathEscape(name)+"/kill", nil)
	if err == nil {
		_, err = fmt.Fprintln(a.Stdout, "killed "+killed.Node)
	}
	return err
}

// killPrimary kills the primary of a map, and waits for a new one.
func (a action) killPrimary(ctx context.Context) error {
	cluster, err := a.api.Cluster(ctx)
	if err != nil {
		return err
	}
	if cluster.Leader == "" {
		return problem.Errorf(problem.NoPrimary, "the monitors have no leader, so the primary is not certain: try again in a second")
	}
	if len(cluster.Maps) == 0 {
		return errNoMap
	}
	name := cmp.Or(a.in.mapName, protocol.DefaultMapName)
	i := slices.IndexFunc(cluster.Maps, func(g wire.MapView) bool { return g.Name == name })
	if i < 0 {
		return protocol.NoMap(name)
	}
	before := cluster.Maps[i]
	if before.Primary == "" {
		return problem.Errorf(problem.NoPrimary, "map %s has no primary to kill: %s", name, before.Failover.Reason)
	}
	if err := a.killNode(ctx, before.Primary); err != nil {
		return err
	}
	after, err := a.awaitTakeover(ctx, before)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintf(a.Stdout, "%s took over in epoch %d%s\n", after.Primary, after.Epoch, a.duration(ctx, after))
	return err
}

// duration returns how long the takeover took according to the history, or "" if it is not there. A
// time measured here would differ from that in the logs and on the page.
func (a action) duration(ctx context.Context, m wire.MapView) string {
	ctx, cancel := context.WithTimeout(ctx, min(recordedWithin, a.in.timeout))
	defer cancel()
	for {
		history, _ := a.api.History(ctx) // the takeover is certain without it
		for _, e := range slices.Backward(history.Events) {
			if e.Map == m.Map && e.Epoch == m.Epoch && e.TimelineMS != nil {
				return fmt.Sprintf(" after %d ms", registry.DurationMS(e.TimelineMS))
			}
		}
		if wake.Sleep(ctx, historyPoll) != nil {
			return ""
		}
	}
}

// awaitTakeover polls until the map has a serving primary in a later epoch, or the timeout
// ends. It prints why no failover is possible. That reason becomes the error if it stays; it
// may end when the killed node starts again.
func (a action) awaitTakeover(ctx context.Context, before wire.MapView) (wire.MapView, error) {
	ctx, cancel := context.WithTimeout(ctx, a.in.timeout)
	defer cancel()
	reason := ""
	for {
		now, err := a.currentView(ctx, before)
		switch {
		case err == nil && now.Epoch > before.Epoch && now.Serving:
			return now, nil
		case err == nil && refuses(now, before) && now.Failover.Reason != reason:
			reason = now.Failover.Reason
			fmt.Fprintln(a.Stderr, "client: no failover is possible now: "+reason)
		case err == nil && !refuses(now, before):
			reason = ""
		}
		select {
		case <-ctx.Done():
			return wire.MapView{}, a.notTakenOver(ctx, reason)
		case <-time.After(takeoverPoll):
		}
	}
}

// currentView reads the current status of the same map.
func (a action) currentView(ctx context.Context, before wire.MapView) (wire.MapView, error) {
	cluster, err := a.api.Cluster(ctx)
	if err != nil {
		return wire.MapView{}, err
	}
	for _, g := range cluster.Maps {
		if g.Map == before.Map {
			return g, nil
		}
	}
	return wire.MapView{}, errNoMap
}

// refuses returns true if the monitor considers a failover impossible.
func refuses(now, before wire.MapView) bool {
	return now.Epoch == before.Epoch && !now.Failover.Possible && now.Failover.Reason != ""
}

func (a action) notTakenOver(ctx context.Context, reason string) error {
	switch {
	case errors.Is(ctx.Err(), context.Canceled):
		return ctx.Err()
	case reason != "":
		return problem.Errorf(problem.WouldLoseData, "no failover within %s: %s", a.in.timeout, reason)
	}
	return problem.Errorf(problem.NoPrimary, "no failover within %s: see client -status", a.in.timeout)
}

var errNoMap = errors.New("there is no map yet: no node has joined")

func (a action) freeze(ctx context.Context) error {
	return give(ctx, a, http.MethodPost, a.path(pathNodes)+"/freeze", wire.Freeze{For: protocol.Duration(a.in.freeze)}, func(f wire.Freeze) string {
		return fmt.Sprintf("%s is frozen for %s", f.Node, time.Duration(f.For))
	})
}
