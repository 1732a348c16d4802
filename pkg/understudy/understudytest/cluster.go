// Package understudytest provides a cluster in memory, for the tests of programs that use Understudy.
//
//	func TestShop(t *testing.T) {
//		shop := NewShop(understudytest.New(t))
//		// ...
//	}
//
// [New] returns a real [understudy.Client]. The data model behind it is also the real one, with conditions,
// transactions, watches, earlier revisions, expiring keys, repeated writes and the limits of keys and values.
//
// # Faults
//
// To test how your program handles faults, keep the [Cluster]:
//
//	cluster := understudytest.NewCluster(t)
//	shop := NewShop(cluster.Client())
//	cluster.Failover()
//
// A fault affects all maps and all clients. This is what a call of the client sees:
//
//   - [Cluster.Failover]: a short pause, and no error.
//   - [Cluster.LoseResponse]: no error, and the write is applied once.
//   - [Cluster.Hang]: an error with the code no_primary, once the call gives up.
//   - [Cluster.HangAfterWrite]: [understudy.ErrOutcomeUnknown], once the call gives up.
//
// # Virtual time
//
// Call New or [NewCluster] inside a bubble of [testing/synctest], and the test does not really wait for a key
// to expire or for a call to give up.
//
// # Differences from a real cluster
//
// There is no disk, replication, encryption, login or API of etcd. A stale read is never outdated, and only
// the memory of the process limits the size of a map. docs/testing.md in the repository has more.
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

// New returns a client of a new, empty cluster in memory. Both are closed when the test ends.
func New(t testing.TB) *understudy.Client { return NewCluster(t).Client() }

// NewCluster returns a new, empty cluster in memory, which is closed when the test ends. It opens no network
// port.
func NewCluster(t testing.TB) *Cluster {
	c := Start(nil)
	t.Cleanup(c.Close)
	return c
}

// Cluster is a cluster in memory. It acts as one monitor and two nodes, app1 and app2, all at one address. It
// begins with the empty map "default". It is safe for concurrent use.
type Cluster struct {
	id, address string
	network     *memnet.Net        // nil if the cluster serves on the caller's listener
	endpoint    *endpoint.Endpoint // the same client interfaces as in a real monitor or node
	group       *daemon.Group
	changed     wake.Signal // sent when a map is created or dropped, and at a failover
	// grpcConn returns the connection of a call of gRPC. It is nil without the API of etcd.
	grpcConn func(context.Context) net.Conn

	mu      sync.Mutex // guards the fields below
	maps    map[protocol.MapID]*namedMap
	lastID  protocol.MapID // of the newest map; no id is used twice
	epoch   protocol.Epoch // of all maps; it decides which node is the primary
	faults  faults
	clients []*understudy.Client // the results of Client, which Close closes
}

// Start starts an empty cluster, for callers that have no [testing.TB]. It serves the Go library and HTTP on
// ln. If ln is nil, it uses a network in memory. The caller must call [Cluster.Close].
func Start(ln net.Listener) *Cluster { return StartWithEtcd(ln, nil, nil) }

// StartWithEtcd is for Understudy's own programs, and may change in any release.
//
// It is like [Start], and also serves the API of etcd. grpcConn returns the connection of a call of that API. Both
// functions are arguments, so that this package does not bring gRPC into the build of a program.
func StartWithEtcd(ln net.Listener, newEtcd endpoint.NewEtcd, grpcConn func(context.Context) net.Conn) *Cluster {
	c := &Cluster{id: rand.Text(), epoch: 1, maps: map[protocol.MapID]*namedMap{}, grpcConn: grpcConn}
	c.addMap(protocol.DefaultMapName)
	if ln == nil {
		c.network = memnet.New(1)
		ln = must(c.network.Host("memory").Listen(context.Background(), "memory:8080"))
	}
	c.address = ln.Addr().String()
	o := daemon.DefaultOptions()
	o.Name, o.Listen = "memory", c.address
	c.endpoint = endpoint.New(endpoint.Options{
		Options:         o,
		Users:           new(access.Users),
		Metrics:         prometheus.NewRegistry(),
		ConfigureClient: c.configureRerouter,
		LocalReplica:    c.replica,
		MapNamed:        c.mapID,
		NewEtcd:         newEtcd,
		Size:            c.defaultMapSize,
		Cluster:         func() string { return c.id },
	})
	c.addRoutes()
	c.group = daemon.NewGroup(context.Background(), o.Log)
	c.group.Go("clock", c.runClock)
	c.endpoint.Start(c.group, ln)
	return c
}

// Options returns the options with which [understudy.Open] reaches this cluster. Use them if your program opens
// its client itself, or to set another Hold. Clients of HTTP can connect with their Dial function.
func (c *Cluster) Options() understudy.Options {
	o := understudy.Options{Monitors: []string{c.address}, Dial: new(net.Dialer).DialContext}
	if c.network != nil {
		o.Dial = c.network.Host("client").Dial
	}
	return o
}

// Client returns a new client of the map "default". [Cluster.Close] closes it.
func (c *Cluster) Client() *understudy.Client {
	client := must(understudy.Open(c.Options()))
	c.mu.Lock()
	defer c.mu.Unlock()
	c.clients = append(c.clients, client)
	return client
}

// Close stops the cluster, and closes the clients that [Cluster.Client] has returned. It returns when their
// goroutines have ended.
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
		c.network.Close() // Otherwise the endpoint would wait for other clients to disconnect.
	}
	_ = c.group.Wait() // The only possible error is that the listener was closed.
}

// runClock advances the clocks of the maps until ctx ends. As in a real cluster, they stand still while there
// is no primary, because no client could renew a lease then.
func (c *Cluster) runClock(ctx context.Context) error {
	for last := time.Now(); wake.Sleep(ctx, fakemap.MaxStep/2) == nil; {
		c.mu.Lock()
		now := time.Now()
		if c.faults.check() == nil {
			for _, m := range c.maps {
				m.Pass(min(now.Sub(last), fakemap.MaxStep))
			}
		}
		last = now
		c.mu.Unlock()
	}
	return nil
}

// namedMap is a map of the cluster, with its id and name.
type namedMap struct {
	*fakemap.Map
	id   protocol.MapID
	name string
}

// nodes returns the names of the nodes. They swap roles at each failover.
func nodes() []string { return []string{"app1", "app2"} }

// primary and standby return the name of the node in that role. The caller holds mu.
func (c *Cluster) primary() string { return nodes()[(c.epoch+1)%2] }
func (c *Cluster) standby() string { return nodes()[c.epoch%2] }

// CreateMap adds an empty map, which [understudy.Client.Map] then finds. Like a real cluster, it returns an
// error if the name is invalid or in use, or if there are 1,000 maps already.
func (c *Cluster) CreateMap(name string) error {
	if err := protocol.CheckName("map", name); err != nil {
		return err
	}
	if name == wire.ProgressMap {
		return wire.ReservedName()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch _, err := c.mapByName(name); {
	case err == nil:
		return problem.Errorf(problem.StaleVersion, "map %s already exists", name)
	case len(c.maps) >= protocol.MaxMaps:
		return problem.Errorf(problem.StaleVersion,
			"limit of %d maps reached: delete one first", len(c.maps))
	}
	c.addMap(name)
	return nil
}

// addMap adds an empty map. The caller holds mu, unless the cluster has not started yet.
func (c *Cluster) addMap(name string) {
	m := &namedMap{fakemap.New(c.primary()), protocol.DefaultMap, name}
	if name != protocol.DefaultMapName {
		c.lastID++
		m.id += c.lastID
	}
	c.maps[m.id] = m
	c.changed.Send()
}

// DeleteMap deletes a map with all its keys. Its requests and watches fail with [understudy.ErrNoSuchMap].
// DeleteMap returns an error if there is no such map, and for the map "default".
func (c *Cluster) DeleteMap(name string) error {
	id, err := c.removeMap(name)
	if err == nil {
		// mu must not be held here. Retain needs a lock under which the endpoint calls configureRerouter, which takes mu.
		c.endpoint.Maps.Retain(func(other protocol.MapID) bool { return other != id })
	}
	return err
}

// removeMap is the part of DeleteMap that runs under mu. It returns the id that the map had.
func (c *Cluster) removeMap(name string) (protocol.MapID, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m, err := c.mapByName(name)
	switch {
	case err != nil:
		return 0, err
	case m.id == protocol.DefaultMap:
		return 0, problem.Errorf(problem.Forbidden, "map %s cannot be deleted: delete its keys instead", name)
	}
	delete(c.maps, m.id)
	m.End(protocol.MapDropped())
	c.changed.Send()
	return m.id, nil
}

// mapByID returns the map with this id. The caller holds mu.
func (c *Cluster) mapByID(id protocol.MapID) (*namedMap, error) {
	if m := c.maps[id]; m != nil {
		return m, nil
	}
	return nil, protocol.MapDropped()
}

// mapByName returns the map with this name. The caller holds mu.
func (c *Cluster) mapByName(name string) (*namedMap, error) {
	for _, m := range c.maps {
		if m.name == name {
			return m, nil
		}
	}
	return nil, protocol.NoMap(name)
}

func (c *Cluster) mapID(name string) (protocol.MapID, error) {
	status, err := c.mapStatus(name)
	return status.Map, err
}

// defaultMapSize returns the size of the default map in bytes.
func (c *Cluster) defaultMapSize() int64 {
	status, _ := c.mapStatus(protocol.DefaultMapName) // The default map cannot be dropped.
	return status.Size.Bytes
}

// configureRerouter gives the endpoint's rerouter for a map its view of the cluster. It returns an error if the
// map does not exist.
func (c *Cluster) configureRerouter(o *reroute.Options) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	m, err := c.mapByID(o.Map)
	o.Local = replica{Cluster: c, id: o.Map, servesStale: true}
	o.Route = func() (reroute.Route, <-chan struct{}) {
		c.mu.Lock()
		defer c.mu.Unlock()
		status := reroute.Route{
			Primary: c.primaryEvent(m),
			Standby: reroute.Target{Name: c.standby(), Address: c.address, Epoch: c.epoch},
		}
		for _, name := range nodes() {
			status.Nodes = append(status.Nodes, wire.NodeInfo{Name: name, Address: c.address})
		}
		return status, c.changed.Next()
	}
	return err
}

// must panics on an error. It is for calls that can fail only through a bug in this package.
func must[T any](v T, err error) T {
	if err != nil {
		panic(fmt.Sprintf("understudytest: %v", err))
	}
	return v
}
