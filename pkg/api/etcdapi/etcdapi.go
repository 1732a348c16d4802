// Package etcdapi serves the etcd v3 API over gRPC and as JSON over HTTP, translating between etcd's messages and the
// operations of package kv. Monitors, nodes and local proxies serve the same API. etcd clients cannot select a map, so
// they use the default map. pkg/api/etcdapi/README.md lists the differences from etcd.
//
// [API] is the only type a process needs. Start with etcdapi.go, then read the file for a service:
//
//   - kv.go implements reads and single writes, and txn.go translates etcd transactions to [kv.Txn].
//   - watch.go, lease.go, keepalive.go, lock_election.go and maintenance.go implement the other services.
//   - call.go charges a call's memory to its caller, and decode.go limits the decoded size of a request.
//   - auth.go authenticates calls, and method.go defines the permission each method requires.
//   - grpc.go configures the gRPC server. connection.go and grpc_stream.go admit its connections and calls.
//   - json.go and json_stream.go serve the same calls as JSON over HTTP and WebSockets.
//   - process.go connects the API to package endpoint.
//
// The package may import the rest of pkg, except the library and the test helpers.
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
	"understudy.example/pkg/transport/routing"
)

// Version is the etcd version the API reports. Clients use it to decide which calls are available.
const Version = "3.6.0"

// Options configures an [API]. Ledger, Cluster and Size may be nil.
type Options struct {
	Service kv.Service            // executes reads, writes and watches
	Route   func() *routing.Route // returns the default map's primary and the known processes
	Users   *access.Users         // authorizes each call; nil allows everything
	Name    string                // this process's name
	Address string                // this process's client-facing host:port, or the absolute path of a Unix socket
	Ledger  *quota.Ledger         // per-caller quotas
	Cluster func() string         // returns the cluster ID
	Size    func() int64          // returns the map's memory usage in bytes
}

// API serves the etcd services. It has no listener of its own: gRPC connections arrive through [API.ServeConn] and JSON
// requests through [API.Handler]. It is safe for concurrent use.
type API struct {
	opts     Options
	server   *grpc.Server
	listener *connListener

	methods      map[string]*method  // keyed by full name
	serviceDescs []*grpc.ServiceDesc // for registration with package grpc
	slots        [64]chan struct{}   // see [API.yield]

	// detached lets Shutdown wait for WebSockets, which server does not track.
	detached sync.WaitGroup
	stopMu   sync.Mutex // must be held to add to detached or call stop

	// stopCtx is canceled by Shutdown, which terminates watches and other long-lived calls.
	stopCtx context.Context
	stop    context.CancelFunc
}

// New returns an API. The caller must call [API.Run] to serve gRPC and [API.Shutdown] when done.
func New(o Options) *API {
	a := &API{opts: o, listener: newConnListener(), methods: map[string]*method{}}
	for s, service := range a.services() {
		a.addService(s, service)
	}
	for i := range a.slots {
		a.slots[i] = make(chan struct{}, 1)
	}
	a.stopCtx, a.stop = context.WithCancel(context.Background())
	a.server = a.newServer()
	return a
}

// services returns the etcd services and their implementations, which gRPC and JSON share.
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

// Run serves the connections passed to [API.ServeConn]. It ignores its context and returns after [API.Shutdown].
func (a *API) Run(context.Context) error {
	if err := a.server.Serve(a.listener); !errors.Is(err, grpc.ErrServerStopped) {
		return err
	}
	return nil
}

// ServeConn takes ownership of an HTTP/2 connection. ctx carries the peer identity from package access and may be
// canceled before the connection closes. admit is called with the context of each authenticated call; if it returns an
// error, the call is rejected.
//
// ServeConn returns once the gRPC server has accepted the connection.
func (a *API) ServeConn(ctx context.Context, conn net.Conn, admit func(context.Context) error) {
	a.listener.add(a.newConnection(ctx, conn, admit))
}

// addDetached registers a connection that Shutdown must wait for, unless that has begun.
func (a *API) addDetached() bool {
	a.stopMu.Lock()
	defer a.stopMu.Unlock()
	if a.stopCtx.Err() != nil {
		return false
	}
	a.detached.Add(1)
	return true
}

// Shutdown cancels watches and other long-lived calls, lets the remaining calls finish until ctx is done, and then
// closes their connections.
func (a *API) Shutdown(ctx context.Context) {
	a.stopMu.Lock()
	a.stop()
	a.stopMu.Unlock()

	closed := make(chan struct{})
	go func() { // This exits promptly: a WebSocket waits only a few seconds for its client.
		a.detached.Wait()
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
	_ = a.listener.Close() // Already closed by the server, unless Run was never called.
}

// header returns a response header for revision rev. The map's epoch is reported as the Raft term.
func (a *API) header(rev kv.Revision) *pb.ResponseHeader {
	h := &pb.ResponseHeader{
		MemberId: hashID(a.opts.Address),
		Revision: int64(rev),
		RaftTerm: max(1, uint64(a.opts.Route().Primary.Epoch)),
	}
	if a.opts.Cluster != nil {
		h.ClusterId = hashID(a.opts.Cluster())
	}
	return h
}

// hashID hashes a cluster ID or process address into an etcd numeric ID.
func hashID(name string) uint64 {
	h := fnv.New64a()
	_, _ = h.Write([]byte(name)) // cannot fail
	return h.Sum64()
}

// currentRevision returns the map's revision, using a linearizable read. It returns etcd errors.
func (a *API) currentRevision(ctx context.Context) (kv.Revision, error) {
	res, err := a.opts.Service.Range(ctx, &kv.RangeRequest{Key: "\x00"}) // any key will do
	if err != nil {
		return 0, toEtcdError(err)
	}
	defer res.Close()
	return res.Revision, nil
}
