package redis

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
)

const (
	testPassword = "the-local-password"
	testTimeout  = 10 * time.Second
	testMemory   = 128 << 20
)

// fixture is a cluster with the maps default and db1, and one proxy.
type fixture struct {
	t    *testing.T
	maps [2]*fakemap.Map
	*testProxy
}

// testProxy is a server and its link to the cluster.
type testProxy struct {
	kv.Service
	t      *testing.T
	server *Server
	// latency is the one-way delay of a transaction.
	latency time.Duration
	// intercept, if set, is called before each transaction, which fails with its error.
	intercept  func(context.Context, *kv.Txn) error
	reads      atomic.Int64
	commits    atomic.Int64
	bytesRead  atomic.Int64
	lastOutage atomic.Pointer[time.Time] // when it ends or has ended

	commands, failedCommands atomic.Int64
	mu                       sync.Mutex // guards rejections
	rejections               []string
	log                      strings.Builder
}

// withFixture runs test in virtual time.
func withFixture(t *testing.T, test func(f *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(newFixture(t)) })
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{t: t, maps: [2]*fakemap.Map{fakemap.New("app1"), fakemap.New("app1")}}
	f.testProxy = f.addProxy(0)
	return f
}

func (f *fixture) addProxy(latency time.Duration) *testProxy {
	p := &testProxy{t: f.t, latency: latency}
	p.Service = kv.ByMap(func(id kv.MapID) (kv.Service, error) { return f.maps[id], nil })
	p.lastOutage.Store(new(time.Time))
	p.server = NewServer(Options{
		Service: p,
		FindMap: func(_ context.Context, name string) (kv.MapID, error) {
			id, ok := map[string]kv.MapID{protocol.DefaultMapName: 0, "db1": 1}[name]
			if !ok {
				return 0, protocol.NoSuchMapError(name)
			}
			return id, nil
		},
		HomeMap:        protocol.DefaultMapName,
		Users:          access.SharedPassword(testPassword),
		Memory:         testMemory,
		RequestTimeout: testTimeout,
		FindLegacyMap: func(_ context.Context, name string) (kv.MapID, error) {
			if name == "db1" {
				return 1, nil
			}
			return protocol.NoMapID, nil
		},
		OnCommand: func(failed bool, _ time.Duration) {
			p.commands.Add(1)
			p.failedCommands.Add(boolReply(failed))
		},
		OnRejection: func(command, code string) {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.rejections = append(p.rejections, command+" "+code)
		},
		Log: zerolog.New(zerolog.SyncWriter(&p.log)),
	})

	f.t.Cleanup(func() {
		p.server.Shutdown(f.t.Context()) // The context is done, so this does not wait for clients.
		require.Zero(f.t, p.memoryUsed())
		require.False(f.t, p.server.commandMemory.isOverdrawn)
		require.Zero(f.t, p.server.merger.active)
		require.Empty(f.t, p.server.queues)
	})
	return p
}

// Txn implements [kv.Service].
func (p *testProxy) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := p.awaitPrimary(ctx); err != nil {
		return nil, err
	}
	if t.Writes() {
		p.commits.Add(1)
	} else {
		p.reads.Add(1)
	}

	time.Sleep(p.latency)
	defer time.Sleep(p.latency)
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if p.intercept != nil {
		if err := p.intercept(ctx, t); err != nil {
			return nil, err
		}
	}

	res, err := p.Service.Txn(ctx, t)
	if err == nil {
		p.bytesRead.Add(int64(res.Size()))
	}
	return res, err
}

// startOutage makes transactions wait until d has passed.
func (p *testProxy) startOutage(d time.Duration) { p.lastOutage.Store(new(time.Now().Add(d))) }

// awaitPrimary waits for the end of an outage and consults the gate, as package reroute does.
func (p *testProxy) awaitPrimary(ctx context.Context) error {
	end := *p.lastOutage.Load()
	if wait := time.Until(end); wait > 0 && (wake.Sleep(ctx, min(wait, testTimeout)) != nil || wait > testTimeout) {
		return problem.Errorf(problem.NoPrimary, "no primary")
	}
	if gate := reroute.GateFromContext(ctx); gate != nil && !gate(end) {
		return reroute.ErrWithdrawn
	}
	return nil
}

// memoryUsed returns the bytes of commands and buffers, excluding any overdraft.
func (p *testProxy) memoryUsed() int64 {
	m := &p.server.commandMemory
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.used + p.server.buffers.used.Load()
}

// write modifies the map default as a client of another protocol would.
func (f *fixture) write(ops ...kv.Op) {
	_, err := f.maps[0].Txn(f.t.Context(), &kv.Txn{Then: ops})
	require.NoError(f.t, err)
}

// beforeNextCommit calls fn once, between a program's read and its commit.
func (p *testProxy) beforeNextCommit(fn func()) {
	once := sync.OnceFunc(fn)
	p.intercept = func(_ context.Context, t *kv.Txn) error {
		if t.Writes() {
			once()
		}
		return nil
	}
}

// reservations returns the number of reservations in the map default.
func (f *fixture) reservations() int {
	res, err := f.maps[0].Txn(f.t.Context(), &kv.Txn{Then: []kv.Op{listReservationsOp()}})
	require.NoError(f.t, err)
	return res.Op(0).Count
}

// client is a Redis client. Its connection has no buffers.
type client struct {
	t    *testing.T
	conn net.Conn
	in   *bufio.Reader
}

func (p *testProxy) connect() *client { return p.connectAs(access.Peer{}, nil) }

// connectAs connects a client whose admission fails with admitErr.
func (p *testProxy) connectAs(peer access.Peer, admitErr error) *client {
	near, far := net.Pipe()
	p.t.Cleanup(func() { _ = near.Close() })
	go p.server.ServeConn(access.WithPeer(p.t.Context(), peer), far, func(context.Context) error { return admitErr })
	return &client{p.t, near, bufio.NewReader(near)}
}

func encode(args ...string) string {
	elements := make([]reply, len(args))
	for i, arg := range args {
		elements[i] = arg
	}
	return string(appendReply(nil, elements, false))
}

func (c *client) send(text string) {
	c.t.Helper()
	_, err := io.WriteString(c.conn, text)
	require.NoError(c.t, err)
}

// call sends one command and returns its reply.
func (c *client) call(args ...string) string {
	c.t.Helper()
	c.send(encode(args...))
	return c.read()
}

// do sends inline commands as one pipeline, and returns their replies separated by "; ".
func (c *client) do(commands ...string) string {
	c.t.Helper()
	c.send(strings.Join(commands, "\r\n") + "\r\n")

	replies := make([]string, len(commands))
	for i := range replies {
		replies[i] = c.read()
	}
	return strings.Join(replies, "; ")
}

// doAsync is like do, but returns immediately.
func (c *client) doAsync(commands ...string) <-chan string {
	replies := make(chan string, 1)
	go func() { replies <- c.do(commands...) }()
	return replies
}

// read returns a reply in the form OK, -ERR text, 1, "value", nil or [1 2], or "closed".
func (c *client) read() string {
	c.t.Helper()
	line, err := c.in.ReadString('\n')
	if err != nil {
		return "closed"
	}
	kind, text := line[0], strings.TrimSuffix(line[1:], "\r\n")
	n, _ := strconv.Atoi(text)

	switch {
	case kind == '+' || kind == ':':
		return text
	case kind == '-':
		return "-" + text
	case kind == '_' || n < 0:
		return "nil"
	case kind == '$':
		value := make([]byte, n+2)
		_, err := io.ReadFull(c.in, value)
		require.NoError(c.t, err)
		return `"` + string(value[:n]) + `"`
	case kind == '%':
		n *= 2
	}

	elements := make([]string, n)
	for i := range elements {
		elements[i] = c.read()
	}
	return fmt.Sprint(elements)
}

// run sends each command of a transcript, whose lines are "COMMAND => REPLY". A reply that ends with "..." is a prefix.
func (c *client) run(transcript string) {
	c.t.Helper()
	for line := range strings.Lines(strings.TrimSpace(transcript)) {
		command, want, _ := strings.Cut(strings.TrimSpace(line), " => ")
		got := c.do(command)
		if prefix, isPrefix := strings.CutSuffix(want, "..."); !isPrefix || !strings.HasPrefix(got, prefix) {
			require.Equal(c.t, want, got, command)
		}
	}
}
