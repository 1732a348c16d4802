package understudytest

import (
	"cmp"
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/wire"
)

// namedMap is a map of the cluster.
type namedMap struct {
	*fakemap.Map
	id   protocol.MapID
	name string
}

// nodes returns the names of the nodes. They are the primary in turn.
func nodes() []string { return []string{"app1", "app2"} }

// primary and standby return the names of these nodes. mu is held.
func (c *Cluster) primary() string { return nodes()[(c.epoch+1)%2] }
func (c *Cluster) standby() string { return nodes()[c.epoch%2] }

// CreateMap adds an empty map, for [understudy.Client.Map]. It refuses what a cluster refuses: an
// invalid name, one that is in use, and more than 1,000 maps.
func (c *Cluster) CreateMap(name string) error {
	if err := protocol.CheckName("map", name); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch _, err := c.named(name); {
	case err == nil:
		return problem.Errorf(problem.StaleVersion, "there is a map %s already", name)
	case len(c.maps) >= protocol.MaxMaps:
		return problem.Errorf(problem.StaleVersion, "there are %d maps, and no more are possible: drop one first", len(c.maps))
	}
	c.add(name)
	return nil
}

// add adds a map. mu is held.
func (c *Cluster) add(name string) {
	m := &namedMap{fakemap.New(c.primary()), protocol.DefaultMap, name}
	if name != protocol.DefaultMapName {
		c.created++
		m.id += c.created
	}
	c.maps[m.id] = m
	c.changed.Send()
}

// DropMap deletes a map with its keys. Its requests and watches fail.
func (c *Cluster) DropMap(name string) error {
	id, err := c.drop(name)
	if err == nil {
		c.port.Maps.Keep(func(other protocol.MapID) bool { return other != id }) // without mu: its clients take that
	}
	return err
}

func (c *Cluster) drop(name string) (protocol.MapID, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m, err := c.named(name)
	switch {
	case err != nil:
		return 0, err
	case m.id == protocol.DefaultMap:
		return 0, problem.Errorf(problem.Forbidden, "the map %s cannot be dropped: delete its keys instead", name)
	}
	delete(c.maps, m.id)
	m.End(errDropped())
	c.changed.Send()
	return m.id, nil
}

func errDropped() error { return problem.Errorf(problem.NotFound, "the map was dropped") }

// find returns a map by its id. mu is held.
func (c *Cluster) find(id protocol.MapID) (*namedMap, error) {
	if m := c.maps[id]; m != nil {
		return m, nil
	}
	return nil, errDropped()
}

// named returns a map by its name. mu is held.
func (c *Cluster) named(name string) (*namedMap, error) {
	for _, m := range c.maps {
		if m.name == name {
			return m, nil
		}
	}
	return nil, protocol.NoMap(name)
}

func (c *Cluster) mapNamed(name string) (protocol.MapID, error) {
	view, err := c.mapView(name)
	return view.Map, err
}

// size returns the bytes of the default map.
func (c *Cluster) size() int64 {
	view, _ := c.mapView(protocol.DefaultMapName) // it is always there
	return view.Size.Bytes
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

// reach completes the options of the port's client of a map.
func (c *Cluster) reach(o *reroute.Options) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	m, err := c.find(o.Map)
	o.View = func() (reroute.View, <-chan struct{}) {
		c.mu.Lock()
		defer c.mu.Unlock()
		view := reroute.View{Primary: c.primaryEvent(m), Standby: reroute.Target{Name: c.standby(), Address: c.address, Epoch: c.epoch}}
		for _, name := range nodes() {
			view.Nodes = append(view.Nodes, wire.NodeInfo{Name: name, Address: c.address})
		}
		return view, c.changed.Next()
	}
	return err
}
