package rival

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"strings"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/bench/internal/call"
)

// Steady is a store that is set up for its speed, and in which nothing fails.
//
// A [Rival] would be at a disadvantage under load. Its Redis has a third copy and three
// sentinels on the same cores, and its etcd translates each request from JSON.
type Steady struct {
	Open    func() call.Caller // for one client
	Servers []int              // the ids of its processes
	Close   func()
}

// steady has the program of each store, its Debian package, and how to start it.
var steady = map[string]struct {
	program, pack string
	start         func(ctx context.Context, dir string) (Steady, error)
}{
	"redis": {"redis-server", "redis-server", startSteadyRedis},
	"etcd":  {"etcd", "etcd-server", startSteadyEtcd},
}

// SteadyNames lists the stores that [StartSteady] knows.
func SteadyNames() []string { return []string{"redis", "etcd"} }

// Installed returns the program of one of [SteadyNames], or [ErrNotFound].
func Installed(name string) (path string, err error) {
	return program(steady[name].program, steady[name].pack)
}

// Version returns what the program of one of [SteadyNames] says of its version.
func Version(ctx context.Context, name string) (string, error) {
	out, err := exec.CommandContext(ctx, steady[name].program, "--version").Output()
	if err != nil {
		return "", fmt.Errorf("ask %s for its version: %w", name, err)
	}
	first, _, _ := strings.Cut(string(out), "\n")
	return first, nil
}

// StartSteady starts one of [SteadyNames] in a directory, and waits until it is ready.
// The context bounds only that wait.
func StartSteady(ctx context.Context, name, dir string) (Steady, error) {
	return steady[name].start(ctx, dir)
}

// startSteadyRedis starts a master and one replica: as many copies as two nodes have.
// Each client has a connection of its own, because WAIT blocks it.
func startSteadyRedis(ctx context.Context, dir string) (Steady, error) {
	addresses, err := cluster.FreeAddresses(ctx, 2)
	if err != nil {
		return Steady{}, err
	}
	r := &redis{processes: newProcesses(), servers: addresses}
	if err := r.configureServers(dir, "redis-server"); err != nil {
		return Steady{}, err
	}
	if err := r.startAll(); err != nil {
		return Steady{}, err
	}
	open := func() call.Caller { return &redisCaller{master: call.At(addresses[0])} }
	c := open()
	defer c.Close()
	err = await(ctx, func(ctx context.Context) error {
		if a := c.Call(ctx, call.Request{Method: http.MethodPut, Key: "ready"}); !a.Success() {
			return errors.New(a.Detail)
		}
		return nil
	})
	if err != nil {
		r.Close()
		return Steady{}, err
	}
	return Steady{Open: open, Servers: r.pids(), Close: r.Close}, nil
}

// startSteadyEtcd starts three members. All clients share one gRPC connection, as the
// users of one client of etcd do. It goes to the leader, which saves etcd a hop.
func startSteadyEtcd(ctx context.Context, dir string) (_ Steady, err error) {
	e, err := startEtcd(ctx, dir)
	if err != nil {
		return Steady{}, err
	}
	defer func() {
		if err != nil {
			e.Close()
		}
	}()
	if err := e.WaitReady(ctx); err != nil {
		return Steady{}, err
	}
	_, leader, err := e.Primary(ctx)
	if err != nil {
		return Steady{}, err
	}
	conn, err := grpc.NewClient(leader, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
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

// grpcCaller calls etcd by gRPC.
type grpcCaller struct{ kv etcdserverpb.KVClient }

// Close leaves the connection to its owner.
func (grpcCaller) Close() {}

// Call puts a key, or gets it linearizably.
func (g grpcCaller) Call(ctx context.Context, req call.Request) call.Response {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	if req.Method != http.MethodGet {
		if _, err := g.kv.Put(ctx, &etcdserverpb.PutRequest{Key: []byte(req.Key), Value: req.Body}); err != nil {
			return call.Response{Code: call.NoResponse, Detail: err.Error(), Sent: true}
		}
		return call.Response{Status: http.StatusOK, Sent: true}
	}
	res, err := g.kv.Range(ctx, &etcdserverpb.RangeRequest{Key: []byte(req.Key)})
	if err != nil {
		return call.Response{Code: call.NoResponse, Detail: err.Error()}
	}
	if len(res.Kvs) == 0 {
		return call.Response{Status: http.StatusNotFound, Code: "not_found"}
	}
	return call.Response{Status: http.StatusOK, Body: res.Kvs[0].Value}
}
