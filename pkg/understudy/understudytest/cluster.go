// Package understudytest provides an in-memory cluster for testing applications that use Understudy.
//
//	func TestShop(t *testing.T) {
//	\tshop := NewShop(understudytest.New(t))
//	\t// ...
//	}
//
// [New] returns a real [understudy.Client] backed by the production data model, including conditions, transactions,
// watches, historical reads, expiring keys, write deduplication, and key and value size limits.
//
// # Fault injection
//
// To test how an application handles faults, use a [Cluster] directly:
//
//	cluster := understudytest.NewCluster(t)
//	shop := NewShop(cluster.Client())
//	cluster.Failover()
//
// Faults affect all maps and clients. A client call observes them as follows:
//
//   - [Cluster.Failover]: a short delay, and no error.
//   - [Cluster.LoseResponse]: no error, and the write is applied once.
//   - [Cluster.Hang]: an error with code no_primary when the call times out.
//   - [Cluster.HangAfterWrite]: [understudy.ErrOutcomeUnknown] when the call times out.
//
// # Virtual time
//
// Call New or [NewCluster] inside a [testing/synctest] bubble to avoid waiting in real time for keys to expire or calls
// to time out.
//
// # Differences from a real cluster
//
// There is no persistence, replication, encryption, authentication or etcd API. Stale reads always return current data,
// and map size is limited only by process memory.
//
// The package may import anything in pkg, but no program.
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

	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// New returns a client for a new, empty in-memory cluster. Both are closed when the test completes.
func New(t testing.TB) *understudy.Client { return NewCluster(t).Client() }

// NewCluster returns a new, empty in-memory cluster that is closed when the test completes. It does not open a network
// port.
func NewCluster(t testing.TB) *Cluster {
	c := Start(nil)
	t.Cleanup(c.Close)
	return c
}

// Cluster is an in-memory cluster. It simulates one monitor and two nodes, app1 and app2, at a single address, and
// initially contains only the empty map "default". It is safe for concurrent use.
type Cluster struct {
	id, address string
	network     *memnet.Net        // nil if the cluster serves on the caller's listener
	endpoint    *endpoint.Endpoint // serves the same client APIs as a real monitor or node
	group       *daemon.Group
	changed     wake.Signal // signaled on map creation, map deletion and failover

	mu      sync.Mutex // guards the fields below
	maps    map[protocol.MapID]*namedMap
	lastID  protocol.MapID // ID of the most recently created map; IDs are never reused
	epoch   protocol.Epoch // shared by all maps; determines which node is the primary
	faults  faults
	clients []*understudy.Client // returned by Client and closed by Close
}

// Start starts an empty cluster, for callers without a [testing.TB]. It serves the Go client and the HTTP API on ln, or
// on an in-memory network if ln is nil. The caller must call [Cluster.Close].
func Start(ln net.Listener) *Cluster {
	// Our own tests inject the etcd API, so that importing this package adds no dependency on gRPC.
	etcd, servesEtcd := ln.(endpoint.EtcdListener)
	if servesEtcd {
		ln = etcd.Listener
	}

	c := &Cluster{id: rand.Text(), epoch: 1, maps: map[protocol.MapID]*namedMap{}}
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
		ConfigureClient: c.configureRouting,
		LocalReplica:    c.replica,
		ResolveMap:      c.mapID,
		NewEtcd:         etcd.New,
		Size:            c.defaultMapSize,
		Cluster:         func() string { return c.id },
	})
	c.addRoutes()

	c.group = daemon.NewGroup(context.Background(), o.Log)
	c.group.Go("clock", c.runClock)
	c.endpoint.Start(c.group, ln)
	return c
}

// Options returns the options for connecting to this cluster with [understudy.Open]. Use them if the application opens
// its own client, or to set a different RequestTimeout. HTTP clients can connect through the Dial field.
func (c *Cluster) Options() understudy.Options {
	o := understudy.Options{Monitors: []string{c.address}, Dial: new(net.Dialer).DialContext}
	if c.network != nil {
		o.Dial = c.network.Host("client").Dial
	}
	return o
}

// Client returns a new client for the map "default". It is closed by [Cluster.Close].
func (c *Cluster) Client() *understudy.Client {
	client := must(understudy.Open(c.Options()))
	c.mu.Lock()
	defer c.mu.Unlock()
	c.clients = append(c.clients, client)
	return client
}

// Close stops the cluster, closes the clients returned by [Cluster.Client], and waits for their goroutines to exit.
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

// runClock advances the maps' lease clocks until ctx is done. As in a real cluster, the clocks pause while there is no
// primary, because clients cannot renew leases during that time.
func (c *Cluster) runClock(ctx context.Context) error {
	for last := time.Now(); wake.Sleep(ctx, fakemap.MaxStep/2) == nil; {
		c.mu.Lock()
		now := time.Now()
		if c.faults.check() == nil {
			for _, m := range c.maps {
				m.Advance(min(now.Sub(last), fakemap.MaxStep))
			}
		}
		last = now
		c.mu.Unlock()
	}
	return nil
}

// namedMap is a map together with its ID and name.
type namedMap struct {
	*fakemap.Map
	id   protocol.MapID
	name string
}

// nodes returns the node names. The nodes swap roles on each failover.
func nodes() []string { return []string{"app1", "app2"} }

// primary and standby return the name of the node in that role. The caller must hold mu.
func (c *Cluster) primary() string { return nodes()[(c.epoch+1)%2] }
func (c *Cluster) standby() string { return nodes()[c.epoch%2] }

// CreateMap creates an empty map, which can then be opened with [understudy.Client.Map]. As in a real cluster, it
// returns an error if the name is invalid or in use, or if 1,000 maps already exist.
func (c *Cluster) CreateMap(name string) error {
	if err := protocol.CheckName("map", name); err != nil {
		return err
	}
	if name == wire.ProgressMap {
		return wire.ReservedNameError()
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

// addMap adds an empty map. The caller must hold mu once the cluster has started.
func (c *Cluster) addMap(name string) {
	m := &namedMap{fakemap.New(c.primary()), protocol.DefaultMap, name}
	if name != protocol.DefaultMapName {
		c.lastID++
		m.id += c.lastID
	}
	c.maps[m.id] = m
	c.changed.Broadcast()
}

// DeleteMap deletes a map and all its keys. Requests and watches on the map then fail with [understudy.ErrNoSuchMap].
// It returns an error if the map does not exist or is "default".
func (c *Cluster) DeleteMap(name string) error {
	id, err := c.removeMap(name)
	if err == nil {
		// Call Retain without mu to avoid a deadlock: the endpoint holds Retain's lock while it calls
		// configureRouting, which acquires mu.
		c.endpoint.Maps.Retain(func(other protocol.MapID) bool { return other != id })
	}
	return err
}

// removeMap performs the part of DeleteMap that requires mu, and returns the deleted map's ID.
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
	m.FailWatches(protocol.MapDroppedError())
	c.changed.Broadcast()
	return m.id, nil
}

// mapByID looks up a map by ID. The caller must hold mu.
func (c *Cluster) mapByID(id protocol.MapID) (*namedMap, error) {
	if m := c.maps[id]; m != nil {
		return m, nil
	}
	return nil, protocol.MapDroppedError()
}

// mapByName looks up a map by name. The caller must hold mu.
func (c *Cluster) mapByName(name string) (*namedMap, error) {
	for _, m := range c.maps {
		if m.name == name {
			return m, nil
		}
	}
	return nil, protocol.NoSuchMapError(name)
}

func (c *Cluster) mapID(name string) (protocol.MapID, error) {
	status, err := c.mapStatus(name)
	return status.Map, err
}

// defaultMapSize returns the size of the default map in bytes.
func (c *Cluster) defaultMapSize() int64 {
	status, _ := c.mapStatus(protocol.DefaultMapName) // The default map cannot be deleted.
	return status.Size.Bytes
}

// configureRouting supplies the route for the endpoint's per-map router. It returns an error if the map does not
// exist.
func (c *Cluster) configureRouting(o *routing.Options) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	m, err := c.mapByID(o.Map)
	o.Local = replica{Cluster: c, id: o.Map, allowStale: true}
	o.Route = func() (routing.Route, <-chan struct{}) {
		c.mu.Lock()
		defer c.mu.Unlock()
		status := routing.Route{
			Primary: c.primaryEvent(m),
			Standby: routing.Target{Name: c.standby(), Address: c.address, Epoch: c.epoch},
		}
		for _, name := range nodes() {
			status.Nodes = append(status.Nodes, wire.NodeInfo{Name: name, Address: c.address})
		}
		return status, c.changed.Next()
	}
	return err
}

// must panics if err is not nil. Use it only for calls whose failure indicates a bug in this package.
func must[T any](v T, err error) T {
	if err != nil {
		panic(fmt.Sprintf("understudytest: %v", err))
	}
	return v
}
