package server

import (
	"net/http"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// unreached answers a request for the monitors that none of them has received. For the page, this
// node says what it knows itself.
func (n api) unreached(w http.ResponseWriter, r *http.Request, err error) {
	a := n.known.Load()
	switch {
	case problem.CodeOf(err) != "":
		n.port.Fail(w, r, err)
	case a == nil || r.URL.Path != page.PathView:
		n.port.Fail(w, r, problem.Errorf(problem.NoLeader, "%s reaches no monitor: %v", n.opts.Name, err))
	default:
		may := page.RightsOf(r.Context(), n.users)
		may.Order = false // they are for the monitors
		v := page.NewView(n.opts.Name, n.ownCluster(a), may)
		v.Health, v.Summary = page.Warning, "No monitor answers "+n.opts.Name+", so it does not know whether a failover is possible. The rest is what it has heard itself."
		n.port.Answer(w, r, http.StatusOK, v)
	}
}

// ownCluster returns the cluster's status as this node knows it, while it reaches no monitor.
func (n api) ownCluster(a *wire.Assignment) wire.Cluster {
	status := wire.Cluster{Cluster: a.Cluster, Settings: a.Settings}
	for _, address := range a.Monitors {
		status.Monitors = append(status.Monitors, wire.MonitorView{Name: "the monitor at " + address, Address: address})
	}
	said := map[protocol.UUID]wire.Heartbeat{n.dir.UUID(): n.Status()}
	ages := map[protocol.UUID]time.Duration{n.dir.UUID(): 0}
	for _, s := range n.peers.views(n.maps.Replicas()) {
		if s.said != nil && s.why == "" {
			said[s.info.UUID], ages[s.info.UUID] = *s.said, time.Since(s.heard)
		}
	}
	for _, info := range a.Nodes {
		v := wire.NodeView{Name: info.Name, Address: info.Address, State: protocol.StateUnreachable, HeartbeatAgeMS: -1}
		if hb, heard := said[info.UUID]; heard {
			v.State, v.HeartbeatAgeMS, v.Disk, v.Requests = hb.State, ages[info.UUID].Milliseconds(), hb.Disk, hb.Requests
			v.VirtualAddress = hb.VirtualAddress
		}
		status.Nodes = append(status.Nodes, v)
	}
	slices.SortFunc(status.Nodes, func(a, b wire.NodeView) int { return strings.Compare(a.Name, b.Name) })
	for _, rec := range a.Maps {
		m := wire.MapView{Map: rec.Map, Name: rec.Name, Epoch: rec.Epoch, Version: rec.Version, Primary: n.known.nameOf(rec.Primary.UUID)}
		for _, u := range rec.InSync {
			m.InSync = append(m.InSync, n.known.nameOf(u))
		}
		slices.Sort(m.InSync)
		for _, own := range said[rec.Primary.UUID].Maps {
			if own.Map == rec.Map {
				m.Serving, m.Size = own.Serving, wire.MapSize{Keys: own.Keys, Bytes: own.Bytes, Writes: own.Position.Seq}
			}
		}
		status.Maps = append(status.Maps, m)
	}
	protocol.SortMaps(status.Maps, func(m wire.MapView) string { return m.Name })
	return status
}
