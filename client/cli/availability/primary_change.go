package availability

import (
	"cmp"
	"context"
	"time"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// This file fetches the client-visible downtime of a primary change. The client does not measure the downtime itself,
// because its figure would disagree with the web UI. On error the figure is omitted.

const (
	// primaryChangeTimeout is the default --timeout of switchover and failover, which may have to move many maps. It is
	// below the time for which a monitor or node waits when it forwards the request.
	primaryChangeTimeout = 10 * time.Second

	measurePollInterval = 100 * time.Millisecond
	// measureTimeout bounds the wait for the monitors' measurement, which takes 1.5s with one monitor and 3.5s with
	// several.
	measureTimeout = 8 * time.Second
)

// printPrimaryChange prints the result of a switchover or failover.
func printPrimaryChange(ctx context.Context, s framework.Session, changed wire.PrimaryChangeResponse) error {
	if s.JSON {
		return show.JSON(s.Stdout, changed)
	}

	var change webui.Change
	if changed.Kind != "" {
		_, change = AwaitChange(ctx, s, changed.Map, changed.Epoch)
	}
	return show.PrimaryChanged(s.Stdout, changed, change)
}

// AwaitChange polls until the monitors have measured the primary change that started the given epoch. It returns the
// event with its timeline, and the change. Either is zero if unavailable.
func AwaitChange(
	ctx context.Context, s framework.Session, mapName string, epoch protocol.Epoch,
) (report registry.HistoryEvent, change webui.Change) {
	ctx, cancel := context.WithTimeout(ctx, min(measureTimeout, s.Timeout))
	defer cancel()

	monitors := s.Monitors.Quiet() // a retry notice would suggest that the admin request was being resent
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
