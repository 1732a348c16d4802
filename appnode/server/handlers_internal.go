package server

import (
	"context"
	"encoding/json"
	"net/http"
	"strconv"
	"time"

	"github.com/go-chi/chi/v5"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// quiesceTimeout bounds how long a quiesce request waits for pending writes to commit.
const quiesceTimeout = 2 * time.Second

// internalAPI implements the HTTP handlers that monitors and other nodes call.
type internalAPI struct {
	env
	endpoint    *endpoint.Endpoint
	monitors    *monitorList
	replicas    *replicaManager
	reporter    *reporter
	assignments *assignmentReceiver
	diskProbe   *disk.Probe
}

// addRoutes registers the routes on the node's endpoint. A new route also needs an entry in pkg/transport/access.
func (a *internalAPI) addRoutes() {
	r := a.endpoint.Router
	r.Post(wire.PathAssign, a.serveAssign)
	r.Post(wire.PathNotify, a.serveNotify)
	r.Post(wire.PathTestDisk, a.serveTestDisk)
	r.Get(wire.PathStream, a.withReplica((*replica.Replica).ServeStream))
	r.Get(wire.PathSnapshot, a.withReplica((*replica.Replica).ServeSnapshot))
	r.AddAdminRoutes(func(r chi.Router) { r.Post(wire.PathQuiesce, a.serveQuiesce) })
}

// serveAssign applies an assignment pushed by a monitor or a primary, and responds with this node's heartbeat.
func (a *internalAPI) serveAssign(w http.ResponseWriter, r *http.Request) {
	var assignment wire.Assignment
	err := readMessage(w, r, &assignment)
	if err == nil {
		err = a.assignments.apply(&assignment, false)
	}
	a.endpoint.RespondOrFail(w, r, a.reporter.Status(), err)
}

// serveNotify triggers immediate heartbeats. With many maps, the monitor leader uses it instead of pushing an
// assignment, because heartbeat responses contain only deltas.
func (a *internalAPI) serveNotify(w http.ResponseWriter, _ *http.Request) {
	a.monitors.heartbeatNow()
	w.WriteHeader(http.StatusNoContent)
}

// serveTestDisk triggers an immediate probe write, because the monitor may be about to promote this node.
func (a *internalAPI) serveTestDisk(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), wire.DiskTestTimeout)
	defer cancel()
	response := wire.DiskTest{V: wire.Format}
	if a.diskProbe.Test(ctx) != nil {
		response.Fault = a.opts.Name + " is blocked on disk I/O: check its disk"
	} else if err := a.diskProbe.Failure(); err != nil {
		response.Fault = protocol.Disk{Failure: problem.Truncate(err.Error(), protocol.MaxFaultLength)}.Check(a.opts.Name).Error()
	}
	a.endpoint.RespondOrFail(w, r, response, nil)
}

// withReplica returns a handler that dispatches to the replica whose map ID is given in the query.
func (a *internalAPI) withReplica(handle func(*replica.Replica, http.ResponseWriter, *http.Request)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		param := r.URL.Query().Get("map")
		id, err := strconv.ParseUint(param, 10, 64)
		if err != nil {
			a.endpoint.Fail(w, r, problem.Errorf(problem.BadRequest, "invalid map ID %q", param))
			return
		}
		local, err := a.replicas.Lookup(protocol.MapID(id))
		if err != nil {
			a.endpoint.Fail(w, r, err)
			return
		}
		handle(local, w, r)
	}
}

// serveQuiesce makes a primary buffer new requests for a switchover, and responds with the position up to which
// everything is committed.
func (a *internalAPI) serveQuiesce(w http.ResponseWriter, r *http.Request) {
	var req wire.QuiesceRequest
	if err := readMessage(w, r, &req); err != nil {
		a.endpoint.Fail(w, r, err)
		return
	}

	position, err := a.quiesce(r.Context(), req)
	a.endpoint.RespondOrFail(w, r, wire.QuiesceResponse{V: wire.Format, Position: position}, err)
}

func (a *internalAPI) quiesce(ctx context.Context, req wire.QuiesceRequest) (protocol.Position, error) {
	if err := a.checkQuiesce(req); err != nil {
		return protocol.Position{}, err
	}
	primary, err := a.replicas.Lookup(req.Map)
	if err != nil {
		return protocol.Position{}, err
	}

	ctx, cancel := context.WithTimeout(ctx, quiesceTimeout)
	defer cancel()
	return primary.Quiesce(ctx, req.Epoch, req.To)
}

// checkQuiesce rejects a request with an unknown format or from another cluster.
func (a *internalAPI) checkQuiesce(req wire.QuiesceRequest) error {
	if err := wire.CheckFormat(req.V); err != nil {
		return err
	}
	if req.Cluster != a.dir.Cluster() {
		return problem.Errorf(problem.WrongCluster, "%s belongs to cluster %s, but the request is for cluster %s",
			a.opts.Name, a.dir.Cluster(), req.Cluster)
	}
	return nil
}

// readMessage decodes the JSON body of an intra-cluster request.
func readMessage(w http.ResponseWriter, r *http.Request, message any) error {
	body, err := httpx.ReadJSON(w, r, wire.MaxMessage)
	if problem.CodeOf(err) == problem.Overloaded {
		return err
	}
	if err == nil {
		err = json.Unmarshal(body, message)
	}
	if err != nil {
		return problem.Errorf(problem.BadRequest, "invalid request to %s: %v", r.URL.Path, err)
	}
	return nil
}
