package cli

import (
	"context"
	"slices"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// uiStatusTimeout bounds the request for the downtime measurements. It needs the leader, but the history must work
// without one.
const uiStatusTimeout = time.Second

// clusterEventsCommand implements cluster events.
type clusterEventsCommand struct {
	follow bool
}

func (c *clusterEventsCommand) spec() spec {
	return spec{
		use:        "events",
		suggestFor: "history log",
		short:      "Show past events, or follow new ones",
		flags:      c.flags,
		route:      c.route(),
	}
}

func (c *clusterEventsCommand) flags(f *pflag.FlagSet) {
	f.BoolVarP(&c.follow, "follow", "f", false, "print the primaries, then new events until interrupted")
}

func (c *clusterEventsCommand) route() route {
	if c.follow {
		return toAny
	}
	return toMonitors // only monitors store the history
}

func (c *clusterEventsCommand) run(ctx context.Context, s session) error {
	if c.follow {
		return followEvents(ctx, s)
	}
	return printHistory(ctx, s)
}

// printHistory prints the event history.
func printHistory(ctx context.Context, s session) error {
	history, err := s.monitors.History(ctx)
	switch {
	case err != nil:
		return err
	case s.json:
		return show.JSON(s.Stdout, history)
	}

	var view webui.View
	if slices.ContainsFunc(history.Events, func(e registry.HistoryEvent) bool { return e.TimelineMS != nil }) {
		ctx, cancel := context.WithTimeout(ctx, uiStatusTimeout)
		defer cancel()
		view, _ = s.monitors.Quiet().UIStatus(ctx)
	}
	return show.History(s.Stdout, history, view)
}

// followEvents prints each map's primary and then streams new events until interrupted.
func followEvents(ctx context.Context, s session) error {
	lastPrinted := map[protocol.MapID]wire.PrimaryEvent{}
	err := s.monitors.Events(ctx, func(e admin.Event) error {
		if s.json {
			return show.JSONLine(s.Stdout, e)
		}
		if e.History != nil {
			return show.HistoryLine(s.Stdout, *e.History)
		}

		// Ignore changes to the fields that are not printed.
		current := *e.Primary
		current.Version = 0
		current.Partner = ""
		if current == lastPrinted[current.Map] {
			return nil
		}
		lastPrinted[current.Map] = current
		return show.PrimaryLine(s.Stdout, time.Now(), current)
	})
	return ignoreInterrupt(ctx, err)
}
