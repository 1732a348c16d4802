package secure

import (
	"context"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
)

// fixture is an in-memory network of processes with secret files, in a synctest bubble.
type fixture struct {
	*testing.T
	net *memnet.Net
}

func withFixture(t *testing.T, fn func(f *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t, memnet.New(1)}
		defer f.net.Close()
		fn(f)
	})
}

// wait sleeps for d and then waits until all goroutines are blocked.
func (f *fixture) wait(d time.Duration) {
	synctest.Sleep(d)
}

// process is a monitor or node, named after its host.
type process struct {
	*Keys
	fixture *fixture
	file    string
	log     *logBuffer
	stop    func() // stops Run
}

// logBuffer collects log output. It is safe for concurrent use.
type logBuffer struct {
	mu   sync.Mutex // guards text
	text strings.Builder
}

func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// process starts a process whose secret file contains secrets.
func (f *fixture) process(name string, secrets []string, change ...func(*Options)) *process {
	f.Helper()
	p := &process{fixture: f, file: filepath.Join(f.TempDir(), "secret"), log: new(logBuffer)}
	p.writeSecret(secrets...)
	o := Options{SecretFile: p.file, Self: node(name), Dial: f.net.Host(name).Dial, Log: zerolog.New(p.log)}
	for _, c := range change {
		c(&o)
	}
	var err error
	p.Keys, err = Open(o)
	require.NoError(f, err)
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = p.Run(ctx) })
	p.stop = func() { cancel(); running.Wait() }
	f.Cleanup(p.stop)

	synctest.Wait() // A dial opens no idle connections until Run has started.
	return p
}

func (p *process) writeSecret(secrets ...string) {
	p.fixture.Helper()
	require.NoError(p.fixture, os.WriteFile(p.file, []byte(strings.Join(secrets, "\n")+"\n"), 0o600))
}

func node(name string) access.Peer {
	return access.Peer{
		Encrypted: true, Role: access.RoleNode, Name: name, UUID: protocol.UUID("of-" + name),
		Incarnation: protocol.Incarnation{Count: 3, Nonce: "ab12"},
	}
}

func monitor(name string) access.Peer {
	return access.Peer{Encrypted: true, Role: access.RoleMonitor, Name: name}
}

// echoServer accepts connections on host:80 and echoes their input.
type echoServer struct {
	mu    sync.Mutex // guards peers
	peers []access.Peer
}

func (s *echoServer) acceptedPeers() []access.Peer {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.peers
}

// serveEcho starts an echo server. wrap applies [Keys.Listen] or [ListenPlain].
func (f *fixture) serveEcho(host string, wrap func(net.Listener) net.Listener) *echoServer {
	f.Helper()
	ln, err := f.net.Host(host).Listen(f.Context(), host+":80")
	require.NoError(f, err)
	ln = wrap(ln)
	srv := new(echoServer)
	var running sync.WaitGroup
	running.Go(func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			srv.mu.Lock()
			srv.peers = append(srv.peers, ConnPeer(conn))
			srv.mu.Unlock()
			running.Go(func() {
				defer conn.Close()
				_, _ = io.Copy(conn, conn) // until the client closes it
			})
		}
	})
	f.Cleanup(func() { _ = ln.Close(); f.net.Crash(host); running.Wait() })
	return srv
}

func (p *process) serveEcho(host string) *echoServer {
	p.fixture.Helper()
	return p.fixture.serveEcho(host, func(ln net.Listener) net.Listener { return p.Listen(ln, nil) })
}

// connect dials host:80 as a member and checks the connection with a round trip.
func (p *process) connect(host string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(p.fixture.Context(), 10*time.Second)
	defer cancel()
	conn, err := p.Dial(ctx, "tcp", host+":80")
	if err == nil {
		p.fixture.Cleanup(func() { _ = conn.Close() })
		require.NoError(p.fixture, roundTrip(conn))
	}
	return conn, err
}

// roundTrip sends a message and waits for its echo.
func roundTrip(conn net.Conn) error {
	const msg = "hello"
	if _, err := io.WriteString(conn, msg); err != nil {
		return err
	}
	_, err := io.ReadFull(conn, make([]byte, len(msg)))
	return err
}
