// Package understudytest provides a cluster in memory, for the tests of programs that use Understudy.
//
//	func TestShop(t *testing.T) {
//		shop := NewShop(understudytest.New(t))
//		…
//	}
//
// The client is the real one, and so are the data model and the HTTP interface behind it: conditions,
// transactions, watches, earlier revisions, keys that end, repeated writes, and their limits. There is
// no replication and no disk. To cause faults, keep the [Cluster]:
//
//	cluster := understudytest.NewCluster(t)
//	shop := NewShop(cluster.Client())
//	cluster.Failover()
//
// Both work in a bubble of [testing/synctest] if they are called in it. Then a test does not
// really wait for a key to end, or for a request to give up.
package understudytest

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// New returns a client of an empty cluster in memory. Both end with the test.
func New(t testing.TB) *understudy.Client { return NewCluster(t).Client() }

// NewCluster returns an empty cluster in memory, which ends with the test. It opens no port.
func NewCluster(t testing.TB) *Cluster {
	c := Start(nil)
	t.Cleanup(c.Close)
	return c
}

// Cluster acts as a monitor and two nodes, app1 and app2, at one address. Its methods may be called
// concurrently.
type Cluster struct {
	id, address string
	network     *memnet.Net // nil: it has a port of the machine
	port        *endpoint.Endpoint
	group       *daemon.Group
	changed     wake.Signal // of the maps or their primary

	mu      sync.Mutex // guards the fields below
	maps    map[protocol.MapID]*namedMap
	created protocol.MapID // maps so far: no id is used twice
	epoch   protocol.Epoch // of all maps
	faults  faults
	clients []*understudy.Client
}

// Start starts an empty cluster, for callers without a test. It serves HTTP, the API of etcd and the Go
// library on ln, or with nil on a network in memory. The caller must call [Cluster.Close].
func Start(ln net.Listener) *Cluster {
	c := &Cluster{id: rand.Text(), epoch: 1, maps: map[protocol.MapID]*namedMap{}}
	c.add(protocol.DefaultMapName)
	if ln == nil {
		c.network = memnet.New(1)
		ln = must(c.network.Host("memory").Listen(context.Background(), "memory:8080"))
	}
	c.address = ln.Addr().String()
	o := daemon.DefaultOptions()
	o.Name, o.Listen = "memory", c.address
	c.port = endpoint.New(endpoint.Options{
		Options: o, Users: new(access.Users), Metrics: prometheus.NewRegistry(),
		Reach: c.reach, Own: c.replica, MapNamed: c.mapNamed, Size: c.size, Cluster: func() string { return c.id },
	})
	c.addPaths()
	c.group = daemon.NewGroup(context.Background(), o.Log)
	c.group.Go("clock", c.passTime)
	c.port.Start(c.group, ln)
	return c
}

// Options returns what [understudy.Open] needs, for a program that opens its client itself, or
// with another Hold. Their Dial also serves for clients of HTTP and of etcd.
func (c *Cluster) Options() understudy.Options {
	o := understudy.Options{Monitors: []string{c.address}, Dial: new(net.Dialer).DialContext}
	if c.network != nil {
		o.Dial = c.network.Host("client").Dial
	}
	return o
}

// Client returns a new client, which is closed with the cluster.
func (c *Cluster) Client() *understudy.Client {
	client := must(understudy.Open(c.Options()))
	c.mu.Lock()
	defer c.mu.Unlock()
	c.clients = append(c.clients, client)
	return client
}

// Close ends the cluster, and the clients that [Cluster.Client] has returned. Nothing is left of them
// when it returns.
func (c *Cluster) Close() {
	c.mu.Lock()
	clients := c.clients
	c.clients = nil
	c.mu.Unlock()
	for _, client := range clients {
		client.Close()
	}
	c.group.Stop()
	if c.network != nil {
		c.network.Close() // else the port would give other clients time to leave
	}
	_ = c.group.Wait() // it can only say that the listener was closed
}

// passTime moves the clocks of the maps until ctx ends. As in a cluster, they stand still without a
// primary: no holder could renew a lease then.
func (c *Cluster) passTime(ctx context.Context) error {
	for last := time.Now(); wake.Sleep(ctx, fakemap.MaxStep/2) == nil; {
		c.mu.Lock()
		now := time.Now()
		if c.faults.refusal() == nil {
			for _, m := range c.maps {
				m.Pass(min(now.Sub(last), fakemap.MaxStep))
			}
		}
		last = now
		c.mu.Unlock()
	}
	return nil
}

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

// must is for calls whose arguments are this package's own.
func must[T any](v T, err error) T {
	if err != nil {
		panic(fmt.Sprintf("understudytest: %v", err))
	}
	return v
}
