// Package etcdapi serves the API of etcd v3, over gRPC and as JSON over HTTP. Monitors and nodes
// serve the same one. It translates between etcd's messages and the operations of package kv.
//
// Clients of etcd cannot name a map, so they use the default map.
//
// Package grpc serves its own connections. [API.ServeConn] takes those that begin as HTTP/2.
package etcdapi

import (
	"context"
	"hash/fnv"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/web"
)

// Version is the version of etcd whose API this is. Clients choose by it which calls they use.
const Version = "3.6.0"

// maxCalls bounds the calls under way.
const maxCalls = 10_000

// maxCallsOfOne bounds those of one client.
const maxCallsOfOne = maxCalls / 2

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

// enter lets a call in that reads or writes the map, until leave is called. The returned context
// ends when its user loses that right.
func (a *API) enter(ctx context.Context, write bool) (_ context.Context, leave func(), err error) {
	client := access.ClientOf(ctx)
	if err := a.calls.Acquire(client); err != nil {
		return ctx, nil, tooMany(err)
	}
	ctx, end, err := a.opts.Users.Enter(ctx, protocol.DefaultMap, write)
	if err != nil {
		a.calls.Release(client)
		return ctx, nil, loginError(err)
	}
	return ctx, func() { end(); a.calls.Release(client) }, nil
}

// enterWaiting does the same as enter for a call that may wait for long, like a watch.
func (a *API) enterWaiting(ctx context.Context, write bool) (context.Context, func(), error) {
	ctx, leave, err := a.enter(ctx, write)
	if err != nil {
		return ctx, nil, err
	}
	client := access.ClientOf(ctx)
	if err := a.watches.Acquire(client); err != nil {
		leave()
		return ctx, nil, tooMany(err)
	}
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(a.endingOf(ctx), cancel)
	return ctx, func() { stop(); cancel(); a.watches.Release(client); leave() }, nil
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
