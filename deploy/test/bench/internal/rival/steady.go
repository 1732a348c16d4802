package rival

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/bench/internal/call"
)

// Steady is a store configured for throughput, with no fault injection.
//
// A [Rival] would be at a disadvantage under load: its Redis runs a third server and three sentinels on the same cores,
// and its etcd clients also connect to followers.
type Steady struct {
	Open    func() call.Caller // returns a caller for one client
	Servers []int              // server PIDs
	Close   func()
}

// steady lists each store's binary, Debian package and start function.
var steady = map[string]struct {
	program, pkg string
	start        func(ctx context.Context, dir string) (Steady, error)
}{
	"redis":         {"redis-server", "redis-server", startSteadyRedis},
	"redis-default": {"redis-server", "redis-server", startDefaultRedis},
	"etcd":          {"etcd", "etcd-server", startSteadyEtcd},
	"etcd-http":     {"etcd", "etcd-server", startSteadyGateway},
}

// SteadyNames returns the stores supported by [StartSteady].
func SteadyNames() []string { return []string{"redis", "redis-default", "etcd", "etcd-http"} }

// Installed returns the path of the named store's binary, or [ErrNotFound]. The name must be one of [SteadyNames].
func Installed(name string) (path string, err error) {
	return findBinary(steady[name].program, steady[name].pkg)
}

// Version returns the version string of the named store, which must be one of [SteadyNames].
func Version(ctx context.Context, name string) (string, error) {
	out, err := exec.CommandContext(ctx, steady[name].program, "--version").Output()
	if err != nil {
		return "", fmt.Errorf("get %s version: %w", name, err)
	}
	first, _, _ := strings.Cut(string(out), "\n")
	return first, nil
}

// StartSteady starts one of [SteadyNames] in dir and waits until it is ready. The context bounds only that wait.
func StartSteady(ctx context.Context, name, dir string) (Steady, error) {
	return steady[name].start(ctx, dir)
}

// startSteadyRedis starts a master and one replica, matching a two-node cluster. Each client has its own connection,
// because WAIT blocks it.
func startSteadyRedis(ctx context.Context, dir string) (Steady, error) {
	addresses, err := cluster.FreeAddresses(ctx, 2)
	if err != nil {
		return Steady{}, err
	}
	r := &redis{processes: newProcesses(), servers: addresses}
	if err := r.configureServers(dir, "redis-server"); err != nil {
		return Steady{}, err
	}
	return r.startSteady(ctx, func() call.Caller { return NewRedisCaller(addresses[0]) })
}

// startDefaultRedis starts one server with its default settings, as most users run it. Its writes wait for neither a
// disk nor a replica.
func startDefaultRedis(ctx context.Context, dir string) (Steady, error) {
	addresses, err := cluster.FreeAddresses(ctx, 1)
	if err != nil {
		return Steady{}, err
	}

	r := &redis{processes: newProcesses(), servers: addresses}
	r.add(serverName(0), dir, "redis-server", "--bind", "127.0.0.1", "--port", strconv.Itoa(port(addresses[0])))
	return r.startSteady(ctx, func() call.Caller {
		return &redisCaller{master: call.FixedTarget(addresses[0]), skipWait: true}
	})
}

// startSteady starts the configured servers, and waits until a client from open can write.
func (r *redis) startSteady(ctx context.Context, open func() call.Caller) (Steady, error) {
	if err := r.startAll(); err != nil {
		return Steady{}, err
	}

	c := open()
	defer c.Close()
	err := await(ctx, func(ctx context.Context) error {
		if resp := c.Call(ctx, call.Request{Method: http.MethodPut, Key: "ready"}); !resp.Success() {
			return errors.New(resp.Detail)
		}
		return nil
	})
	if err != nil {
		r.Close()
		return Steady{}, err
	}
	return Steady{Open: open, Servers: r.pids(), Close: r.Close}, nil
}

// startReadyEtcd starts three members and returns the leader's address. Connecting to the leader saves etcd a hop.
func startReadyEtcd(ctx context.Context, dir string) (e *etcd, leader string, err error) {
	e, err = startEtcd(ctx, dir)
	if err != nil {
		return nil, "", err
	}

	err = e.WaitReady(ctx)
	if err == nil {
		_, leader, err = e.Primary(ctx)
	}
	if err != nil {
		e.Close()
		return nil, "", err
	}
	return e, leader, nil
}

// startSteadyGateway starts etcd for HTTP clients, each of which has its own connection to the leader's JSON gateway.
func startSteadyGateway(ctx context.Context, dir string) (Steady, error) {
	e, leader, err := startReadyEtcd(ctx, dir)
	if err != nil {
		return Steady{}, err
	}

	open := func() call.Caller { return &etcdCaller{etcd: e, member: slices.Index(e.clients, leader)} }
	return Steady{Open: open, Servers: e.pids(), Close: e.Close}, nil
}

// startSteadyEtcd starts etcd for clients that share one gRPC connection, like the users of a single etcd client.
func startSteadyEtcd(ctx context.Context, dir string) (Steady, error) {
	e, leader, err := startReadyEtcd(ctx, dir)
	if err != nil {
		return Steady{}, err
	}

	conn, err := grpc.NewClient(leader, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		e.Close()
		return Steady{}, err
	}
	return Steady{
		Open:    func() call.Caller { return grpcCaller{etcdserverpb.NewKVClient(conn)} },
		Servers: e.pids(),
		Close: func() {
			_ = conn.Close()
			e.Close()
		},
	}, nil
}

// grpcCaller calls etcd over gRPC.
type grpcCaller struct{ kv etcdserverpb.KVClient }

// Close is a no-op, because the connection is shared.
func (grpcCaller) Close() {}

// Call puts, increments or gets a key.
func (g grpcCaller) Call(ctx context.Context, req call.Request) call.Response {
	if req.Increment {
		if err := g.increment(ctx, []byte(req.Key)); err != nil {
			return call.Response{Code: call.NoResponse, Detail: err.Error(), MaybeApplied: true}
		}
		return call.Response{Status: http.StatusOK, MaybeApplied: true}
	}

	ctx, cancel := context.WithTimeout(ctx, stopTimeout)
	defer cancel()
	if req.Method != http.MethodGet {
		if _, err := g.kv.Put(ctx, &etcdserverpb.PutRequest{Key: []byte(req.Key), Value: req.Body}); err != nil {
			return call.Response{Code: call.NoResponse, Detail: err.Error(), MaybeApplied: true}
		}
		return call.Response{Status: http.StatusOK, MaybeApplied: true}
	}
	res, err := g.kv.Range(ctx, &etcdserverpb.RangeRequest{Key: []byte(req.Key), Serializable: req.Stale})
	if err != nil {
		return call.Response{Code: call.NoResponse, Detail: err.Error()}
	}
	if len(res.Kvs) == 0 {
		return call.Response{Status: http.StatusNotFound, Code: "not_found"}
	}
	return call.Response{Status: http.StatusOK, Body: res.Kvs[0].Value}
}

// incrementTimeout is long because a client can lose every compare-and-swap until the others stop.
const incrementTimeout = 5 * time.Minute

// increment adds 1 to a key in a compare-and-swap loop. A failed attempt returns the current value, which saves a read.
func (g grpcCaller) increment(ctx context.Context, key []byte) error {
	ctx, cancel := context.WithTimeout(ctx, incrementTimeout)
	defer cancel()

	get := &etcdserverpb.RangeRequest{Key: key}
	current, err := g.kv.Range(ctx, get)
	if err != nil {
		return err
	}

	for {
		var value, revision int64
		if len(current.Kvs) > 0 {
			revision = current.Kvs[0].ModRevision
			if value, err = strconv.ParseInt(string(current.Kvs[0].Value), 10, 64); err != nil {
				return err
			}
		}

		unchanged := &etcdserverpb.Compare_ModRevision{ModRevision: revision}
		put := &etcdserverpb.PutRequest{Key: key, Value: strconv.AppendInt(nil, value+1, 10)}
		res, err := g.kv.Txn(ctx, &etcdserverpb.TxnRequest{
			Compare: []*etcdserverpb.Compare{{Key: key, Target: etcdserverpb.Compare_MOD, TargetUnion: unchanged}},
			Success: []*etcdserverpb.RequestOp{{Request: &etcdserverpb.RequestOp_RequestPut{RequestPut: put}}},
			Failure: []*etcdserverpb.RequestOp{{Request: &etcdserverpb.RequestOp_RequestRange{RequestRange: get}}},
		})
		if err != nil || res.Succeeded {
			return err
		}
		current = res.Responses[0].GetResponseRange()
	}
}
