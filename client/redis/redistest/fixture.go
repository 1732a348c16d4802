// Package redistest runs Redis servers on an in-memory map, for the tests of the packages under client/redis. Tests send
// real commands, and can delay, fail or interleave the requests that reach the map. Start with [Run].
//
// The package may import server and the packages below it. Only tests may import it.
package redistest

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/resp"
	"understudy.example/client/redis/server"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
)

// The settings of every proxy.
const (
	Password = "the-local-password"
	Timeout  = 10 * time.Second
	Memory   = 128 << 20
)

// Fixture is a cluster with one map and one proxy.
type Fixture struct {
	T   *testing.T
	Map *fakemap.Map
	*Proxy
}

// Proxy is a server and its link to the cluster.
type Proxy struct {
	kv.Service
	T      *testing.T
	Engine *engine.Engine
	Server *server.Server
	// Latency is the one-way delay of a transaction.
	Latency time.Duration
	// Intercept, if set, is called before each transaction, which fails with its error.
	Intercept   func(context.Context, *kv.Txn) error
	BeforeRange func() // if set, it is called before each range read
	Reads       atomic.Int64
	Commits     atomic.Int64
	BytesRead   atomic.Int64
	lastOutage  atomic.Pointer[time.Time] // when it ends or has ended

	Commands, FailedCommands atomic.Int64
	mu                       sync.Mutex // guards Rejections
	Rejections               []string
	Log                      strings.Builder
}

// Run runs test in virtual time.
func Run(t *testing.T, test func(f *Fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(New(t)) })
}

// New returns a fixture, in real time unless the caller has a bubble.
func New(t *testing.T) *Fixture {
	f := &Fixture{T: t, Map: fakemap.New("app1")}
	f.Proxy = f.AddProxy(0)
	return f
}

// Options holds the settings of a proxy.
type Options struct {
	Engine engine.Options
	Server server.Options
}

// Configure replaces the fixture's own proxy with one whose options change has modified.
func (f *Fixture) Configure(change func(*Options)) { f.Proxy = f.newProxy(0, change) }

// AddProxy starts another proxy, whose link has that one-way delay.
func (f *Fixture) AddProxy(latency time.Duration) *Proxy {
	return f.newProxy(latency, func(*Options) {})
}

func (f *Fixture) newProxy(latency time.Duration, change func(*Options)) *Proxy {
	p := &Proxy{Service: f.Map, T: f.T, Latency: latency}
	p.lastOutage.Store(new(time.Time))

	o := p.defaultOptions()
	change(&o)
	p.Engine = engine.New(o.Engine)
	o.Server.Engine = p.Engine
	p.Server = server.New(o.Server)

	f.T.Cleanup(func() {
		p.Server.Shutdown(f.T.Context()) // The context is done, so this does not wait for clients.
		require.NotContains(f.T, p.Log.String(), `"leak":`)
	})
	return p
}

func (p *Proxy) defaultOptions() Options {
	log := zerolog.New(zerolog.SyncWriter(&p.Log))
	return Options{
		Engine: engine.Options{
			Service: p,
			FindMap: func(context.Context) (kv.MapID, error) { return protocol.DefaultMap, nil },
			Memory:  Memory,
			Log:     log,
		},
		Server: server.Options{
			HomeMap:        protocol.DefaultMapName,
			Users:          access.SharedPassword(Password),
			Memory:         Memory,
			RequestTimeout: Timeout,
			OnCommand: func(failed bool, _ time.Duration) {
				p.Commands.Add(1)
				p.FailedCommands.Add(resp.BoolReply(failed))
			},
			OnRejection: func(command, code string) {
				p.mu.Lock()
				defer p.mu.Unlock()
				p.Rejections = append(p.Rejections, command+" "+code)
			},
			Log: log,
		},
	}
}

// Txn implements [kv.Service].
func (p *Proxy) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := p.awaitPrimary(ctx); err != nil {
		return nil, err
	}
	if t.Writes() {
		p.Commits.Add(1)
	} else {
		p.Reads.Add(1)
	}

	time.Sleep(p.Latency)
	defer time.Sleep(p.Latency)
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if p.Intercept != nil {
		if err := p.Intercept(ctx, t); err != nil {
			return nil, err
		}
	}

	res, err := p.Service.Txn(ctx, t)
	if err == nil {
		p.BytesRead.Add(int64(res.Size()))
	}
	return res, err
}

// Range implements [kv.Service].
func (p *Proxy) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if p.BeforeRange != nil {
		p.BeforeRange()
	}
	return p.Service.Range(ctx, r)
}

// StartOutage makes transactions wait until d has passed.
func (p *Proxy) StartOutage(d time.Duration) { p.lastOutage.Store(new(time.Now().Add(d))) }

// awaitPrimary waits for the end of an outage and consults the gate, as package reroute does.
func (p *Proxy) awaitPrimary(ctx context.Context) error {
	end := *p.lastOutage.Load()
	if wait := time.Until(end); wait > 0 && (wake.Sleep(ctx, min(wait, Timeout)) != nil || wait > Timeout) {
		return problem.Errorf(problem.NoPrimary, "no primary")
	}
	if gate := reroute.GateFromContext(ctx); gate != nil && !gate(end) {
		return reroute.ErrWithdrawn
	}
	return nil
}

// Write modifies the map default as a client of another protocol would.
func (f *Fixture) Write(ops ...kv.Op) {
	_, err := f.Map.Txn(f.T.Context(), &kv.Txn{Then: ops})
	require.NoError(f.T, err)
}

// BeforeNextCommit calls fn once, between a program's read and its commit.
func (p *Proxy) BeforeNextCommit(fn func()) {
	once := sync.OnceFunc(fn)
	p.Intercept = func(_ context.Context, t *kv.Txn) error {
		if t.Writes() {
			once()
		}
		return nil
	}
}

// WaitForPrimary fails as a request does during an outage.
func WaitForPrimary(ctx context.Context) error {
	_ = wake.Sleep(ctx, Timeout)
	return problem.Errorf(problem.NoPrimary, "no primary")
}
