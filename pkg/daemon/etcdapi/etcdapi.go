// Package etcdapi serves the API of etcd v3, over gRPC and as JSON over HTTP. Monitors and nodes
// serve the same one. It translates between etcd's messages and the operations of package kv.
//
// Clients of etcd cannot name a map, so they use the default map.
//
// Package grpc serves its own connections. [API.ServeConn] takes those that begin as HTTP/2.
package etcdapi

import (
	"context"
	"errors"
	"hash/fnv"
	"net"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/web"
)

// Version is the version of etcd whose API this is. Clients choose by it which calls they use.
const Version = "3.6.0"

// Options are what [New] needs. Budget, Cluster and Size may be nil.
type Options struct {
	Service kv.Service
	View    func() *reroute.View // of the default map
	Users   *access.Users        // checks the rights for each call; nil: everybody may do everything
	Name    string               // of this process
	Address string               // host:port of this process, for clients
	Budget  *quota.Budget        // bounds large requests and answers
	Cluster func() string        // returns the cluster's id
	Size    func() int64         // returns the memory that the map takes, in bytes
}

// API has the connections and the limits that etcd's services share. calls.go lists the services. Its
// methods may be called concurrently.
type API struct {
	opts      Options
	server    *grpc.Server
	conns     *conns
	strangers strangers
	calls     quota.Limit
	watches   quota.Limit     // and calls that wait for a lock or an election
	sockets   sync.RWMutex    // each WebSocket and serveApart has it for reading, and the end of all for writing
	ending    context.Context // ends every watch
	end       context.CancelFunc
}

// New returns the API. [API.Shutdown] must be called in the end.
func New(o Options) *API {
	a := &API{
		opts: o, conns: newConns(),
		calls:   quota.Limit{Name: "calls under way", Total: maxCalls, PerClient: maxCallsOfOne},
		watches: quota.Limit{Name: "watches and waiting calls", Total: maxWatches, PerClient: maxWatchesOfOne},
	}
	a.ending, a.end = context.WithCancel(context.Background())
	a.server = a.newServer()
	return a
}

// services returns etcd's services, each with its implementation for gRPC and JSON.
func (a *API) services() map[*grpc.ServiceDesc]any {
	keys, leases, cluster := kvService{API: a}, leaseService{API: a}, clusterService{API: a}
	queues := queueService{API: a, keys: keys, leases: leases}
	return map[*grpc.ServiceDesc]any{
		&pb.KV_ServiceDesc:               keys,
		&pb.Watch_ServiceDesc:            watchService{API: a},
		&pb.Lease_ServiceDesc:            leases,
		&pb.Cluster_ServiceDesc:          cluster,
		&pb.Maintenance_ServiceDesc:      cluster,
		&pb.Auth_ServiceDesc:             authService{API: a},
		&lockpb.Lock_ServiceDesc:         queues,
		&electionpb.Election_ServiceDesc: queues,
	}
}

// Run serves the connections that ServeConn brings, until Shutdown.
func (a *API) Run(context.Context) error {
	if err := a.server.Serve(a.conns); !errors.Is(err, grpc.ErrServerStopped) {
		return err
	}
	return nil
}

// ServeConn takes over a connection that has begun as HTTP/2. ctx has what package access knows of
// the peer, and need not last. used is called for each call of a user. For a connection to a
// virtual address, it returns when that has ended.
func (a *API) ServeConn(ctx context.Context, conn net.Conn, used func()) {
	c := a.newConnection(ctx, conn, used)
	if c.info.leaving != nil && a.sockets.TryRLock() {
		defer a.sockets.RUnlock()
		a.serveApart(c)
		return
	}
	a.conns.add(c)
}

// serveApart serves a connection to a virtual address until it ends. Before the address moves, the
// client then makes its next calls on a new connection. Package grpc does that only for a whole
// server, so the connection has its own.
func (a *API) serveApart(c *connection) {
	server, one := a.newServer(), newConns()
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(one) }) // it ends with the stop below
	one.add(c)
	select {
	case <-c.ctx.Done():
	case <-c.info.leaving.Done():
	}
	server.GracefulStop()
	serving.Wait()
}

// Shutdown ends all calls that wait for something, and waits for the others until ctx ends.
func (a *API) Shutdown(ctx context.Context) {
	a.end()
	closed := make(chan struct{})
	go func() { // ends soon: a WebSocket waits only seconds for its client
		a.sockets.Lock()
		defer a.sockets.Unlock()
		close(closed)
	}()
	defer func() {
		select {
		case <-closed:
		case <-ctx.Done():
		}
	}()
	defer context.AfterFunc(ctx, a.server.Stop)()
	a.server.GracefulStop()
	_ = a.conns.Close() // where Run was never called
}

// endingOf returns the context that ends a call if it waits for long.
func (a *API) endingOf(ctx context.Context) context.Context {
	if leaving := web.Leaving(ctx); leaving != nil {
		return leaving
	}
	return a.ending
}

// header returns the header of an answer. etcd's term is the epoch here.
func (a *API) header(at kv.Revision) *pb.ResponseHeader {
	h := &pb.ResponseHeader{MemberId: idOf(a.opts.Address), Revision: int64(at), RaftTerm: max(1, uint64(a.opts.View().Primary.Epoch))}
	if a.opts.Cluster != nil {
		h.ClusterId = idOf(a.opts.Cluster())
	}
	return h
}

// idOf returns the number that stands for a cluster's id, or for the address of a process.
func idOf(name string) uint64 {
	h := fnv.New64a()
	_, _ = h.Write([]byte(name)) // it never fails
	return h.Sum64()
}

// present reads the map's revision.
func (a *API) present(ctx context.Context) (kv.Revision, error) {
	res, err := a.opts.Service.Range(ctx, &kv.RangeRequest{Key: "\x00"}) // any key will do
	if err != nil {
		return 0, errorOf(err)
	}
	defer res.Close()
	return res.Revision, nil
}
