package server

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"time"

	"github.com/go-chi/chi/v5"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// ownKeepAlive is the longest time without data on a stream of [node.ownEvents]. Clients ask
// elsewhere after a second.
const ownKeepAlive = 300 * time.Millisecond

// mapByName answers GET /v1/maps/NAME with what this node knows of the map.
func (n api) mapByName(w http.ResponseWriter, r *http.Request) {
	a, name := n.known.Load(), chi.URLParam(r, "map")
	err := error(problem.Errorf(problem.NotFound, "%s knows no map %s", n.opts.Name, protocol.Line(name, 100)))
	if a == nil {
		n.port.Fail(w, r, problem.Errorf(problem.NoLeader, "%s has not reached a monitor since it started", n.opts.Name))
		return
	}
	var view wire.MapView
	for _, m := range n.ownCluster(a).Maps {
		if m.Name == name {
			view, err = m, n.users.MayRead(r.Context(), m.Map)
		}
	}
	n.port.Done(w, r, view, err)
}

// events answers GET /v1/events. The events are those of a monitor, if one answers this node.
func (n api) events(w http.ResponseWriter, r *http.Request) {
	if a := n.known.Load(); a == nil || n.answering.Load() > 0 {
		n.atMonitor(w, r)
		return
	}
	n.ownEvents(w, r)
}

// ownEvents sends the primaries as this node knows them. So without a monitor, the address of any
// node is enough for a client. The stream ends when a monitor answers again.
func (n api) ownEvents(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", web.EventsType)
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("Connection", "close") // the write deadline would affect later requests
	out, sent := web.Answer(w, -1), map[protocol.MapID]wire.PrimaryEvent{}
	for first := true; first || n.answering.Load() == 0; first = false {
		changed := n.news.Next() // before the state is read, so that no change is missed
		events := n.appendPrimaries(r.Context(), web.AppendComment(nil, "no monitor answers "+n.opts.Name), sent)
		if _, err := out.Write(events); err != nil || http.NewResponseController(w).Flush() != nil {
			return // the client is gone
		}
		select {
		case <-r.Context().Done():
			return
		case <-n.port.Ending.Done():
			return
		case <-changed:
		case <-time.After(ownKeepAlive):
		}
	}
}

// appendPrimaries appends an event for each primary that is another than the one in sent, if the
// user of ctx may read its map.
func (n api) appendPrimaries(ctx context.Context, dst []byte, sent map[protocol.MapID]wire.PrimaryEvent) []byte {
	all := slices.Clone(n.known.Load().Maps)
	protocol.SortMaps(all, func(m protocol.MapConfig) string { return m.Name })
	for _, m := range all {
		view, _ := n.view(m.Map)
		e := view.Primary
		if e == sent[m.Map] || n.users.MayRead(ctx, m.Map) != nil {
			continue
		}
		sent[m.Map] = e
		if text, err := json.Marshal(e); err == nil {
			dst = web.AppendEvent(dst, "", wire.EventPrimary, text)
		}
	}
	return dst
}
