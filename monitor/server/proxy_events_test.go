package server

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/transport/wire"
)

// proxyHistory records the events of the proxy shop on app1.
type proxyHistory struct {
	now           time.Time
	events        []registry.HistoryEvent
	inMaintenance bool
}

// observe returns the message of the event that state causes, or "" if there is none.
func (h *proxyHistory) observe(state wire.ProxyState) (message string) {
	nodes := []wire.NodeStatus{
		{Name: "app1", Maintenance: h.inMaintenance, Proxies: []wire.ProxyStatus{{Name: "shop", State: state}}},
		{Name: "app2", Proxies: []wire.ProxyStatus{{Name: "shop", State: wire.ProxyServing}}},
	}
	for _, e := range proxyEvents(wire.Cluster{Nodes: nodes}, h.events, h.now) {
		e.At = h.now
		h.events = append(h.events, e)
		message += eventlog.Describe(e).Message
	}
	return message
}

func TestProxyEvents_RecordEachOutageOnce(t *testing.T) {
	var h proxyHistory
	require.Empty(t, h.observe(wire.ProxyUnchecked))
	require.Empty(t, h.observe(wire.ProxyServing))
	require.Empty(t, h.observe(wire.ProxyDisabled), "it still serves")

	require.Equal(t, "the proxy shop on app1 is unresponsive", h.observe(wire.ProxyUnresponsive))
	require.Empty(t, h.observe(wire.ProxyUnresponsive))
	require.Empty(t, h.observe(wire.ProxyUnchecked), "its node has restarted")
	require.Empty(t, h.observe(wire.ProxyFailing))

	require.Equal(t, "the proxy shop on app1 is serving again", h.observe(wire.ProxyServing))
	require.Empty(t, h.observe(wire.ProxyServing))
}

func TestProxyEvents_AreLimitedPerHour(t *testing.T) {
	var h proxyHistory
	for range maxHourlyProxyOutages {
		require.NotEmpty(t, h.observe(wire.ProxyFailing))
		require.NotEmpty(t, h.observe(wire.ProxyServing))
	}

	h.now = h.now.Add(time.Hour - 1)
	require.Empty(t, h.observe(wire.ProxyFailing))

	h.now = h.now.Add(1)
	require.NotEmpty(t, h.observe(wire.ProxyFailing))
}

// An application is stopped or reconfigured during maintenance, which the status does not report either.
func TestProxyEvents_OmitPlannedStates(t *testing.T) {
	h := proxyHistory{inMaintenance: true}
	require.Empty(t, h.observe(wire.ProxyUnused))
	require.Empty(t, h.observe(wire.ProxyRejecting))
	require.Empty(t, h.observe(wire.ProxyServing))

	require.NotEmpty(t, h.observe(wire.ProxyUnresponsive))
	require.Empty(t, h.observe(wire.ProxyUnused))
	require.NotEmpty(t, h.observe(wire.ProxyServing))

	h.inMaintenance = false
	require.Equal(t, "the proxy shop on app1 is unused", h.observe(wire.ProxyUnused))
}

func TestProxyEvents_ListSilentProxiesWithinOwnLimit(t *testing.T) {
	var c wire.Cluster
	for port := range uint16(maxHourlyProxySilences + 1) {
		c.StaleProxies = append(c.StaleProxies, wire.ProxyActivity{Map: "shop", Host: "10.0.0.3", Traffic: &wire.ProxyTraffic{Port: port}})
	}
	c.StaleProxies[0].Access.Socket = "/run/shop.sock"

	h := proxyHistory{events: proxyEvents(c, nil, time.Time{})}
	require.Len(t, h.events, maxHourlyProxySilences)
	require.Equal(t, "the proxy shop (/run/shop.sock) on 10.0.0.3 is not reporting", eventlog.Describe(h.events[0]).Message)
	require.Empty(t, proxyEvents(c, h.events, h.now))
	require.NotEmpty(t, h.observe(wire.ProxyFailing))

	events := proxyEvents(wire.Cluster{Proxies: c.StaleProxies[1:2]}, h.events, h.now)
	require.Len(t, events, 1)
	require.Equal(t, "the proxy shop (port 1) on 10.0.0.3 is serving again", eventlog.Describe(events[0]).Message)
}
