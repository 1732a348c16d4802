package main

import (
	"cmp"
	"context"
	"slices"
	"time"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/webui"
)

// This file prints the event history, and finds out how long clients waited in a change of the primary. The client does not
// measure that itself, because its number would differ from that on the page. After an error the number is left out.

const (
	waitPollInterval = 100 * time.Millisecond
	// waitTimeout bounds the time until the monitors have measured a wait. One monitor needs 1.25 s, and several 3.25 s.
	waitTimeout = 8 * time.Second
	// historyViewTimeout bounds the request for the waits. It goes to the leader, and the history must work without one.
	historyViewTimeout = time.Second
)

// history prints the cluster's history.
func (r runner) history(ctx context.Context) error {
	history, err := r.monitors.History(ctx)
	switch {
	case err != nil:
		return err
	case r.args.json:
		return show.JSON(r.Stdout, history)
	}
	var view webui.View
	if slices.ContainsFunc(history.Events, func(e registry.HistoryEvent) bool { return e.TimelineMS != nil }) {
		ctx, cancel := context.WithTimeout(ctx, historyViewTimeout)
		defer cancel()
		view, _ = r.monitors.Quiet().UIStatus(ctx)
	}
	return show.History(r.Stdout, history, view)
}

// awaitChange polls until the monitors have measured the change that began an epoch of a map. It returns the change, and
// the event with its timeline. Each is zero if the monitors do not have it.
func (r runner) awaitChange(
	ctx context.Context, mapName string, epoch protocol.Epoch,
) (report registry.HistoryEvent, change webui.Change) {
	ctx, cancel := context.WithTimeout(ctx, min(waitTimeout, r.args.timeout))
	defer cancel()
	monitors := r.monitors.Quiet() // A notice about retries would read as if the order were sent again.
	for {
		history, err := monitors.History(ctx)
		if err != nil {
			return report, webui.Change{}
		}
		for _, e := range history.Events {
			switch {
			case cmp.Or(e.MapName, protocol.DefaultMapName) != mapName:
			case e.Kind == "map-dropped": // The earlier events are about another map of this name.
				report = registry.HistoryEvent{}
			case e.Epoch == epoch && e.TimelineMS != nil:
				report = e
			}
		}
		if report.TimelineMS != nil {
			view, _ := monitors.UIStatus(ctx)
			change = view.ChangeOf(report.ID)
			if !change.Measuring {
				return report, change
			}
		}
		if wake.Sleep(ctx, waitPollInterval) != nil {
			return report, webui.Change{}
		}
	}
}
