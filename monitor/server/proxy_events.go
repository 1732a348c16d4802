package server

import (
	"context"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
)

// maxHourlyProxyOutages limits the outages that are recorded. Flapping proxies would otherwise soon displace the failovers
// from the history.
const maxHourlyProxyOutages = 30

// recordProxyEvents adds the outages of installed proxies to the history. It does nothing unless this monitor is the leader.
func (m *monitor) recordProxyEvents(ctx context.Context, nodes []wire.NodeStatus, log zerolog.Logger) {
	if !m.store.IsLeader() {
		return
	}

	for _, event := range proxyEvents(nodes, m.store.State().History, time.Now()) {
		if _, err := m.store.Apply(ctx, registry.Command{RecordEvent: &event}); err != nil {
			log.Debug().Err(err).Msg("failed to record a proxy's event") // The next call retries.
			return
		}
	}
}

// proxyEvents returns an event for each proxy whose outage has begun or ended since its last event. The history is the only
// state, so a new leader neither repeats an outage nor misses its end.
func proxyEvents(nodes []wire.NodeStatus, history []registry.HistoryEvent, now time.Time) (events []registry.HistoryEvent) {
	type proxy struct{ node, name string }
	wasDown := map[proxy]bool{}
	recentOutages := 0
	for _, e := range history {
		if e.Kind == registry.KindProxyDown || e.Kind == registry.KindProxyRecovered {
			wasDown[proxy{e.Node, e.Subject}] = e.Kind == registry.KindProxyDown
		}
		if e.Kind == registry.KindProxyDown && now.Sub(e.At) < time.Hour {
			recentOutages++
		}
	}

	for _, n := range nodes {
		for _, p := range n.Proxies {
			isServing := p.State == wire.ProxyServing || p.State == wire.ProxyDisabled

			switch isRecorded := wasDown[proxy{n.Name, p.Name}]; {
			case isServing && isRecorded:
				events = append(events, registry.HistoryEvent{Kind: registry.KindProxyRecovered, Node: n.Name, Subject: p.Name})
			case !isServing && diagnose.IsProxyDown(n, p) && !isRecorded && recentOutages < maxHourlyProxyOutages:
				events = append(events, registry.HistoryEvent{
					Kind: registry.KindProxyDown, Node: n.Name, Subject: p.Name, Values: []string{string(p.State)},
				})
				recentOutages++
			}
		}
	}
	return events
}
