// Package redistest runs Redis servers on an in-memory map, for the tests of the packages under client/redis. Tests send
// real commands, and can delay, fail or interleave the requests that reach the map. Start with [Run].
//
// The package may import server, the packages below it, and the evaluator. Only tests may import it.
package redistest

import (
	"context"
	"crypto/rand"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/appnode/evaluator"
	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/server"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// The settings of every proxy.
const (
	Password = "the-local-password"
	Timeout  = 10 * time.Second
	Memory   = 128 << 20
)

// Fixture is a cluster with one map and one proxy.
type Fixture struct {
	T       *testing.T
	Map     *fakemap.Map
	Primary *Primary // nil if its proxies make no offers
	*Proxy

	proxies []*Proxy // all that it has started
}

// Proxy is a server and its link to the cluster. It is safe for concurrent use.
type Proxy struct {
	*Link
	T      *testing.T
	Engine *engine.Engine
	Server server.Endpoint

	Commands, FailedCommands, Evictions atomic.Int64

	label     string // of its goroutines in profiles
	stopPolls func()

	mu         sync.Mutex // guards the fields below
	rejections []string
	verdicts   map[offer.Reason]int
	log        strings.Builder
}

// Run runs test in virtual time, once in the proxy and once with offers. The full suite mixes the two paths instead.
func Run(t *testing.T, test func(f *Fixture)) {
	t.Helper()
	t.Run(string(InProxy), func(t *testing.T) { RunOn(t, InProxy, test) })
	t.Run("offers", func(t *testing.T) { RunOn(t, testsize.Choose(t, InPrimary, Mixed), test) })
}

// RunUnmixed is like [Run] for a test that must know the path of each program.
func RunUnmixed(t *testing.T, test func(f *Fixture)) {
	t.Helper()
	for _, path := range []Path{InProxy, InPrimary} {
		t.Run(string(path), func(t *testing.T) { RunOn(t, path, test) })
	}
}

// RunOn is like [Run] for a test that concerns only one path.
func RunOn(t *testing.T, path Path, test func(f *Fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(NewOn(t, path)) })
}

// New returns a fixture that runs all programs in its proxies, in real time unless the caller has a bubble.
func New(t *testing.T) *Fixture { return NewOn(t, InProxy) }

// NewOn is like [New] for any path.
func NewOn(t *testing.T, path Path) *Fixture {
	f := &Fixture{T: t, Map: fakemap.New("app1")}
	t.Cleanup(f.close) // It runs after all clients have been closed.
	if path != InProxy {
		f.Primary = newPrimary(f, path)
	}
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
	p := &Proxy{Link: newLink(f.Map, latency), T: f.T, label: rand.Text()}

	o := p.defaultOptions(f.Map)
	if f.Primary != nil {
		o.Engine.Release = release
	}
	change(&o)
	p.Engine = engine.New(o.Engine)
	if f.Primary != nil && o.Engine.Geometry != (collection.Geometry{}) {
		f.Primary.Configure(func(primary *evaluator.Options) { primary.Geometry = o.Engine.Geometry })
	}
	o.Server.Engine = p.Engine
	p.Server = server.Endpoint{Server: server.New(o.Server), Users: access.SharedPassword(Password)}

	ctx, stop := context.WithCancel(context.Background())
	stopped := make(chan struct{})
	p.start(func() {
		defer close(stopped)
		p.Engine.RecordPolls(ctx)
	})
	p.stopPolls = func() {
		stop()
		<-stopped
	}

	f.proxies = append(f.proxies, p)
	return p
}

// close checks that the proxies become idle, and stops them.
func (f *Fixture) close() {
	if !f.T.Failed() {
		f.checkIdle()
	}

	for _, p := range f.proxies {
		p.stopPolls()
		p.Server.Shutdown(f.T.Context()) // The context is done, so this does not wait for clients.
		if log := p.Log(); strings.Contains(log, `"leak":`) {
			f.T.Errorf("the proxy has logged a leak: %s", log) // The other proxies must still be stopped.
		}
	}
}

func (p *Proxy) defaultOptions(m *fakemap.Map) Options {
	log := zerolog.New(logWriter{p})
	return Options{
		Engine: engine.Options{
			Service:   p.Link,
			FindMap:   func(context.Context) (kv.MapID, error) { return protocol.DefaultMap, nil },
			Memory:    Memory,
			OnVerdict: p.countVerdict,
			Log:       log,
		},
		Server: server.Options{
			HomeMap: protocol.DefaultMapName,
			MapSize: func(context.Context, string) (wire.MapSize, error) {
				state, _ := m.State()
				return wire.MapSize{Expiring: state.ExpiringKeys()}, nil
			},
			Memory:         Memory,
			RequestTimeout: Timeout,
			OnCommand: func(failed bool, _ time.Duration) {
				p.Commands.Add(1)
				p.FailedCommands.Add(resp.BoolReply(failed))
			},
			OnRejection: func(command, code string) {
				p.mu.Lock()
				defer p.mu.Unlock()
				p.rejections = append(p.rejections, command+" "+code)
			},
			OnEviction: func() { p.Evictions.Add(1) },
			Log:        log,
		},
	}
}

// Rejections returns the command and the error code of each rejection so far, such as "set OOM".
func (p *Proxy) Rejections() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.rejections)
}

func (p *Proxy) countVerdict(reason offer.Reason) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.verdicts == nil {
		p.verdicts = map[offer.Reason]int{}
	}
	p.verdicts[reason]++
}

// TakeVerdicts returns the number of verdicts with each reason since its last call.
func (p *Proxy) TakeVerdicts() map[offer.Reason]int {
	p.mu.Lock()
	defer p.mu.Unlock()
	verdicts := p.verdicts
	p.verdicts = nil
	return verdicts
}

// Log returns the JSON lines that the proxy has logged.
func (p *Proxy) Log() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.log.String()
}

// ResetLog discards what the proxy has logged so far.
func (p *Proxy) ResetLog() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.log.Reset()
}

type logWriter struct{ proxy *Proxy }

func (w logWriter) Write(line []byte) (int, error) {
	w.proxy.mu.Lock()
	defer w.proxy.mu.Unlock()
	return w.proxy.log.Write(line)
}

// Write modifies the map default as a client of another protocol would.
func (f *Fixture) Write(ops ...kv.Op) {
	_, err := f.Map.Txn(f.T.Context(), &kv.Txn{Then: ops})
	require.NoError(f.T, err)
}
