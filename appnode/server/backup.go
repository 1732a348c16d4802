package server

import (
	"context"
	"net/http"
	"slices"

	"github.com/go-chi/chi/v5"

	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// serveInventory lists the contents of a backup of the cluster, or of the map named in the path.
//
// It prefers the monitors' inventory, but does not simply proxy the request, because a responsive monitor may have no
// inventory if it is new or has lost quorum. A backup matters most just before such a fault is repaired.
func (a *clusterAPI) serveInventory(w http.ResponseWriter, r *http.Request) {
	out, err := a.fetchInventory(r)
	code := problem.CodeOf(err)
	rejected := code != "" && code != problem.StaleRegistry && !code.Meaning().Retryable
	if err == nil || rejected {
		a.endpoint.RespondOrFail(w, r, out, err)
		return
	}
	out, err = a.localInventory()
	if err == nil && r.URL.Path != wire.PathBackup {
		out, err = out.ForMap(chi.URLParam(r, "name"), func(id protocol.MapID) error {
			return a.registry.users.CheckRead(r.Context(), id)
		})
	}
	if err == nil {
		a.registry.users.Audit(r.Context(), access.AuditBackup, r.Method, r.URL.Path).Msg("backup started without a monitor")
	}
	a.endpoint.RespondOrFail(w, r, out, err)
}

// fetchInventory sends the request to one responsive monitor, which forwards it to the leader.
func (a *clusterAPI) fetchInventory(r *http.Request) (out wire.Inventory, err error) {
	monitors := a.monitors.byPreference()
	if a.monitors.responsive.Load() == 0 || len(monitors) == 0 {
		return out, problem.Errorf(problem.NoLeader, "%s cannot reach any monitor", a.opts.Name)
	}
	ctx, cancel := context.WithTimeout(r.Context(), a.registry.settings().RPCTimeout(totalStatusTimeout))
	defer cancel()
	err = httpx.Call(ctx, a.client, http.MethodGet, monitors[0], r.URL.EscapedPath(), nil, &out)
	return out, err
}

// localInventory builds an inventory from the latest assignment or, if there is none, from the local replicas.
func (a *clusterAPI) localInventory() (wire.Inventory, error) {
	reg := registry.Registry{
		Cluster:  a.dir.Cluster(),
		Settings: protocol.DefaultSettings(),
		Users:    a.registry.users.List(),
		Nodes:    map[string]registry.NodeEntry{},
		Maps:     map[protocol.MapID]protocol.MapConfig{},
	}
	assignment := a.registry.Load()
	if assignment != nil {
		reg.Settings = assignment.Settings
		for _, config := range assignment.Maps {
			reg.Maps[config.Map] = config
		}
		for _, info := range assignment.Nodes {
			reg.Nodes[info.Name] = registry.NodeEntry{Name: info.Name, UUID: info.UUID, Address: info.Address}
		}
	} else {
		for _, lr := range a.replicas.All() {
			reg.Maps[lr.ID] = protocol.MapConfig{Name: lr.Name, Limit: a.reporter.memory.storedLimit(lr.ID)}
		}
	}
	out := endpoint.BuildInventory(reg)
	if len(out.Maps) == 0 {
		return out, problem.Errorf(problem.NoLeader, "%s cannot reach any monitor and has no maps: try another node", a.opts.Name)
	}
	out.SourceNode, out.Restarted = a.opts.Name, assignment == nil
	out.Addresses[a.opts.Name] = a.registry.self.Address
	for i, m := range out.Maps {
		// A spare may hold a map's last replica.
		if a.replicas.Get(m.Map) != nil && !slices.Contains(m.Replicas, a.opts.Name) {
			out.Maps[i].Replicas = append(out.Maps[i].Replicas, a.opts.Name)
		}
	}
	return out, nil
}
