package cluster

import (
	"context"
	"slices"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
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

// eventsCommand implements cluster events.
type eventsCommand struct {
	follow bool
}

func (c *eventsCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "events",
		SuggestFor: "history log",
		Short:      "Show past events, or follow new ones",
		Flags:      c.flags,
		Route:      c.route(),
	}
}

func (c *eventsCommand) flags(f *pflag.FlagSet) {
	f.BoolVarP(&c.follow, "follow", "f", false, "print the primaries, then new events until interrupted")
}

func (c *eventsCommand) route() framework.Route {
	if c.follow {
		return framework.ToAny
	}
	return framework.ToMonitors // only monitors store the history
}

func (c *eventsCommand) Run(ctx context.Context, s framework.Session) error {
	if c.follow {
		return followEvents(ctx, s)
	}
	return printHistory(ctx, s)
}

// printHistory prints the event history.
func printHistory(ctx context.Context, s framework.Session) error {
	history, err := s.Monitors.History(ctx)
	switch {
	case err != nil:
		return err
	case s.JSON:
		return show.JSON(s.Stdout, history)
	}

	var view webui.View
	if slices.ContainsFunc(history.Events, func(e registry.HistoryEvent) bool { return e.TimelineMS != nil }) {
		ctx, cancel := context.WithTimeout(ctx, uiStatusTimeout)
		defer cancel()
		view, _ = s.Monitors.Quiet().UIStatus(ctx)
	}
	return show.History(s.Stdout, history, view)
}

// followEvents prints each map's primary and then streams new events until interrupted.
func followEvents(ctx context.Context, s framework.Session) error {
	lastPrinted := map[protocol.MapID]wire.PrimaryEvent{}
	err := s.Monitors.Events(ctx, func(e admin.Event) error {
		if s.JSON {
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
	return framework.IgnoreInterrupt(ctx, err)
}
