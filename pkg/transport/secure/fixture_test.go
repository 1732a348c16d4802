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

// scene is a network in a bubble, with processes that have secret files.
type scene struct {
	*testing.T
	net *memnet.Net
}

func play(t *testing.T, act func(s *scene)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		s := &scene{t, memnet.New(1)}
		defer s.net.Close()
		act(s)
	})
}

// wait lets time pass, and waits for what happens at its end.
func (s *scene) wait(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// process is a monitor or a node, named like its host.
type process struct {
	*Keys
	scene *scene
	file  string
	log   *logText
	end   func() // of Run
}

// logText is what was logged.
type logText struct {
	mu   sync.Mutex // guards text
	text strings.Builder
}

func (l *logText) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *logText) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// process returns one with these lines in its secret file.
func (s *scene) process(name string, lines []string, change ...func(*Options)) *process {
	s.Helper()
	p := &process{scene: s, file: filepath.Join(s.TempDir(), "secret"), log: new(logText)}
	p.writes(lines...)
	o := Options{SecretFile: p.file, Self: node(name), Dial: s.net.Host(name).Dial, Log: zerolog.New(p.log)}
	for _, c := range change {
		c(&o)
	}
	var err error
	p.Keys, err = Open(o)
	require.NoError(s, err)
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = p.Run(ctx) })
	p.end = func() { cancel(); running.Wait() }
	s.Cleanup(p.end)
	return p
}

func (p *process) writes(lines ...string) {
	p.scene.Helper()
	require.NoError(p.scene, os.WriteFile(p.file, []byte(strings.Join(lines, "\n")+"\n"), 0o600))
}

func node(name string) access.Peer {
	return access.Peer{Encrypted: true, Role: access.RoleNode, Name: name, UUID: protocol.UUID("of-" + name), Boot: protocol.Boot{Count: 3, Nonce: "ab12"}}
}

func monitor(name string) access.Peer {
	return access.Peer{Encrypted: true, Role: access.RoleMonitor, Name: name}
}

// server takes connections at host:80, and answers what it is sent.
type server struct {
	mu    sync.Mutex // guards peers
	peers []access.Peer
}

func (s *server) met() []access.Peer {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.peers
}

// serves runs a server. wrap is [Keys.Listen] or [ListenPlain].
func (s *scene) serves(host string, wrap func(net.Listener) net.Listener) *server {
	s.Helper()
	ln, err := s.net.Host(host).Listen(s.Context(), host+":80")
	require.NoError(s, err)
	ln = wrap(ln)
	srv := new(server)
	var running sync.WaitGroup
	running.Go(func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			srv.mu.Lock()
			srv.peers = append(srv.peers, PeerOf(conn))
			srv.mu.Unlock()
			running.Go(func() {
				defer conn.Close()
				_, _ = io.Copy(conn, conn) // until the client closes it
			})
		}
	})
	s.Cleanup(func() { _ = ln.Close(); s.net.Crash(host); running.Wait() })
	return srv
}

func (p *process) serves(host string) *server {
	p.scene.Helper()
	return p.scene.serves(host, func(ln net.Listener) net.Listener { return p.Listen(ln, nil, maxStrangers) })
}

// reaches connects to host:80 as a member, and sends something.
func (p *process) reaches(host string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(p.scene.Context(), 10*time.Second)
	defer cancel()
	conn, err := p.Dial(ctx, "tcp", host+":80")
	if err == nil {
		p.scene.Cleanup(func() { _ = conn.Close() })
		require.NoError(p.scene, talk(conn))
	}
	return conn, err
}

// talk sends something and waits for the echo.
func talk(conn net.Conn) error {
	const said = "hello"
	if _, err := io.WriteString(conn, said); err != nil {
		return err
	}
	_, err := io.ReadFull(conn, make([]byte, len(said)))
	return err
}
