package understudytest

import (
	"cmp"
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/go-chi/chi/v5"

	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// keepAlive is the longest time without data on the stream of events. Clients give it up after a second.
const keepAlive = 300 * time.Millisecond

// addPaths adds what clients need of a monitor, and the orders for faults.
func (c *Cluster) addPaths() {
	r := c.port.Router
	r.Hint = ": a cluster in memory has only the data, the maps, and POST /v1/faults/ with failover, hang, lose-answer, hang-after-write or resume"
	r.Get(wire.PathEvents, c.events)
	r.Get(wire.PathMaps, c.reply(func(http.ResponseWriter, *http.Request) (any, error) { return c.mapViews(), nil }))
	r.Get(wire.PathMaps+"/{name}", c.reply(func(_ http.ResponseWriter, r *http.Request) (any, error) {
		return c.mapView(chi.URLParam(r, "name"))
	}))
	r.Post(wire.PathMaps, c.reply(c.postMap))
	r.Delete(wire.PathMaps+"/{name}", c.reply(c.deleteMap))
	for name, fault := range map[string]func(){
		"failover": c.Failover, "hang": c.Hang, "lose-answer": c.LoseAnswer, "hang-after-write": c.HangAfterWrite, "resume": c.Resume,
	} {
		r.Post("/v1/faults/"+name, func(w http.ResponseWriter, _ *http.Request) {
			fault()
			w.WriteHeader(http.StatusNoContent)
		})
	}
}

// reply answers with what fn returns.
func (c *Cluster) reply(fn func(http.ResponseWriter, *http.Request) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		v, err := fn(w, r)
		c.port.Done(w, r, v, err)
	}
}

func (c *Cluster) postMap(w http.ResponseWriter, r *http.Request) (any, error) {
	order, err := endpoint.ReadOrder[wire.MapOrder](w, r)
	if err == nil {
		err = c.CreateMap(order.Name)
	}
	if err != nil {
		return nil, err
	}
	m, err := c.mapView(order.Name)
	return wire.MapChanged{Name: m.Name, Map: m.Map, Primary: m.Primary, Members: m.Members, Serving: m.Serving}, err
}

func (c *Cluster) deleteMap(_ http.ResponseWriter, r *http.Request) (any, error) {
	name := chi.URLParam(r, "name")
	id, err := c.mapNamed(name)
	if err != nil {
		return nil, err
	}
	if r.URL.Query().Get("yes") != name {
		return nil, problem.Errorf(problem.BadRequest, "dropping map %[1]s deletes all its data: repeat its name, with client -drop-map %[1]s -yes %[1]s or ?yes=%[1]s", name)
	}
	return wire.MapChanged{Name: name, Map: id}, c.DropMap(name)
}

// events sends the primary of each map, and then each change.
func (c *Cluster) events(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", web.EventsType)
	w.Header().Set("Connection", "close") // the write deadline would affect later requests
	out, sent := web.Answer(w, -1), map[protocol.MapID]wire.PrimaryEvent{}
	for {
		changed := c.changed.Next() // before the state is read, so that no change is missed
		text := web.AppendComment(nil, "in memory")
		for _, e := range c.news(sent) {
			text = web.AppendEvent(text, "", wire.EventPrimary, must(json.Marshal(e)))
		}
		if _, err := out.Write(text); err != nil || http.NewResponseController(w).Flush() != nil {
			return // the client is gone
		}
		select {
		case <-r.Context().Done():
			return
		case <-c.port.Ending.Done():
			return
		case <-changed:
		case <-time.After(keepAlive):
		}
	}
}

// news returns the events that are not in sent, and updates that. The default map comes first, or the
// library would take it for forbidden.
func (c *Cluster) news(sent map[protocol.MapID]wire.PrimaryEvent) (events []wire.PrimaryEvent) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(c.maps)) {
		if e := c.primaryEvent(c.maps[id]); e != sent[id] {
			events, sent[id] = append(events, e), e
		}
	}
	for id, e := range sent {
		if c.maps[id] == nil {
			events = append(events, wire.PrimaryEvent{Cluster: c.id, Map: id, MapName: e.MapName, Dropped: true})
			delete(sent, id)
		}
	}
	return events
}

func (c *Cluster) mapView(name string) (wire.MapView, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m, err := c.named(name)
	if err != nil {
		return wire.MapView{}, err
	}
	return c.describe(m), nil
}

// mapViews describes all maps, the default one first.
func (c *Cluster) mapViews() (all []wire.MapView) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range c.maps {
		all = append(all, c.describe(m))
	}
	slices.SortFunc(all, func(a, b wire.MapView) int {
		return cmp.Or(cmp.Compare(min(a.Map, 1), min(b.Map, 1)), cmp.Compare(a.Name, b.Name))
	})
	return all
}

// describe returns the status of a map. mu is held.
func (c *Cluster) describe(m *namedMap) wire.MapView {
	state, primary := m.State()
	return wire.MapView{
		Map: m.id, Name: m.name, Epoch: c.epoch, Version: protocol.Version(c.epoch), Primary: primary, Serving: c.faults.refusal() == nil,
		InSync: nodes(), Members: nodes(), Spares: []string{},
		Size: wire.MapSize{Keys: state.Len(), Bytes: state.Bytes(), Writes: state.Position().Seq},
	}
}

// primaryEvent names the primary of a map. mu is held.
func (c *Cluster) primaryEvent(m *namedMap) wire.PrimaryEvent {
	return wire.PrimaryEvent{
		Cluster: c.id, Map: m.id, MapName: m.name, Name: c.primary(), Address: c.address,
		Epoch: c.epoch, Version: protocol.Version(c.epoch), Serving: true,
	}
}
