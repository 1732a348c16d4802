package cli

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

// This file prints the event history and fetches the client-visible downtime of a primary change. The client does not
// measure the downtime itself, because its figure would disagree with the web UI. On error the figure is omitted.

const (
	measurePollInterval = 100 * time.Millisecond
	// measureTimeout bounds the wait for the monitors' measurement, which takes 1.25s with one monitor and 3.25s with
	// several.
	measureTimeout = 8 * time.Second
	// uiStatusTimeout bounds the request for the measurements. It needs the leader, but the history must work
	// without one.
	uiStatusTimeout = time.Second
)

// history prints the event history.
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
		ctx, cancel := context.WithTimeout(ctx, uiStatusTimeout)
		defer cancel()
		view, _ = r.monitors.Quiet().UIStatus(ctx)
	}
	return show.History(r.Stdout, history, view)
}

// awaitChange polls until the monitors have measured the primary change that started the given epoch. It returns the
// event with its timeline, and the change. Either is zero if unavailable.
func (r runner) awaitChange(
	ctx context.Context, mapName string, epoch protocol.Epoch,
) (report registry.HistoryEvent, change webui.Change) {
	ctx, cancel := context.WithTimeout(ctx, min(measureTimeout, r.args.timeout))
	defer cancel()
	monitors := r.monitors.Quiet() // a retry notice would suggest that the admin request was being resent
	for {
		history, err := monitors.History(ctx)
		if err != nil {
			return report, webui.Change{}
		}
		for _, e := range history.Events {
			switch {
			case cmp.Or(e.MapName, protocol.DefaultMapName) != mapName:
			case e.Kind == registry.KindMapDeleted: // earlier events belong to a previous map of this name
				report = registry.HistoryEvent{}
			case e.Epoch == epoch && e.TimelineMS != nil:
				report = e
			}
		}
		if report.TimelineMS != nil {
			view, _ := monitors.UIStatus(ctx)
			change = view.ChangeByReport(report.ID)
			if !change.Measuring {
				return report, change
			}
		}
		if wake.Sleep(ctx, measurePollInterval) != nil {
			return report, webui.Change{}
		}
	}
}
