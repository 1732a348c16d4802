package server

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/api/etcdapi"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/routing"
)

// The monitor proxies client requests to each map's primary. Package endpoint accepts them, and package routing forwards,
// buffers and retries them. This file gives routing the coordinator's routes, which change with every failover.

// newEndpoint creates the client endpoint and its metrics. It does not start listening.
func (m *monitor) newEndpoint(o Options, metrics *prometheus.Registry) {
	m.clientMetrics = newClientMetrics(metrics, m.coordinator.Nodes)
	m.endpoint = endpoint.New(endpoint.Options{
		Options:         o.Options,
		Users:           m.users,
		Metrics:         metrics,
		RequestStats:    m.requests.local,
		ConfigureClient: m.configureRouting,
		NewEtcd:         etcdapi.ForEndpoint,
		ResolveMap:      m.coordinator.MapNamed,
		MapName:         func(id protocol.MapID) string { return m.store.State().MapName(id) },
		RefreshMap:      m.membership.RefreshMap,
		Observe:         m.clientMetrics.observe,
		Cluster:         func() string { return m.store.State().Cluster },
		Size: func() int64 {
			status, _ := m.coordinator.MapStatus(protocol.DefaultMapName) // The size is 0 on error.
			return status.Size.Bytes
		},
	})
	m.clientMetrics.registerGauges(metrics, m.endpoint)
	m.applySettings(o.Settings)
}

// configureRouting configures the routing client for o.Map to get its routes from the coordinator.
func (m *monitor) configureRouting(o *routing.Options) error {
	id := o.Map
	name, ok := m.coordinator.MapName(id)
	if !ok {
		return m.coordinator.UnknownMapError(id)
	}
	o.Route = func() (routing.Route, <-chan struct{}) { return m.coordinator.Route(id) }
	o.Log = o.Log.With().Str("map", name).Logger()
	o.OnRecovery = func(r routing.Recovery) { m.coordinator.RouteRecovered(id, r) }
	o.OnFallback = m.clientMetrics.countFallback
	return nil
}

// applySettings applies the cluster settings to the endpoint and closes the routing clients of deleted maps. It is
// called after each registry change, with the coordinator's mutex held.
func (m *monitor) applySettings(s protocol.Settings) {
	m.endpoint.Maps.Retain(func(id protocol.MapID) bool {
		_, exists := m.coordinator.MapName(id)
		return exists
	})
	m.endpoint.Maps.SetRequestTimeout(time.Duration(s.RequestTimeout))
	m.endpoint.Maps.SetSpread(s.Reads == protocol.ReadsSpread)
	m.requests.heartbeatInterval.Store(int64(s.HeartbeatInterval))
}
