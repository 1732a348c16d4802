package understudy

import (
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
)

// scene is a cluster that a test plays, with a client, in a bubble.
type scene struct {
	*Client
	t        *testing.T
	net      *memnet.Net
	data     *replicated
	monitors map[string]*monitor
	stop     map[string]func() // by host
	serving  sync.WaitGroup
	log      story
}

// story is what the client logs, to be shown if the test fails.
type story struct {
	mu   sync.Mutex // guards text
	text strings.Builder
}

// Write implements [io.Writer].
func (s *story) Write(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.Write(b)
}

func (s *story) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.String()
}

// play runs fn with the nodes a and b and the monitors given, which know a as the primary.
// The client has found it.
func play(t *testing.T, monitors []string, fn func(t *testing.T, s *scene)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		s := &scene{t: t, net: memnet.New(1), data: newReplicated(), monitors: map[string]*monitor{}, stop: map[string]func(){}}
		s.startNode("a")
		s.startNode("b")
		var addresses []string
		for _, m := range monitors {
			s.monitors[m] = &monitor{}
			addresses = append(addresses, m+":8080")
		}
		s.failover("a")
		for _, m := range monitors {
			s.startMonitor(m)
		}
		var err error
		s.Client, err = Open(Options{Monitors: addresses, Dial: s.net.Host("client").Dial, Log: zerolog.New(&s.log)})
		require.NoError(t, err)
		defer s.end()
		synctest.Wait() // the client connects by itself
		fn(t, s)
	})
}

// end stops everything, and checks that nothing is left of the client.
func (s *scene) end() {
	s.Close()
	s.net.HealAll()
	for name := range s.monitors {
		s.net.Unfreeze(name)
		s.net.Host(name) // a machine without power keeps its connections until it returns
	}
	for _, stop := range s.stop {
		stop()
	}
	s.serving.Wait()
	synctest.Wait()
	if s.t.Failed() {
		s.t.Log(s.log.String())
	} else {
		require.Zero(s.t, s.net.Open(), "connections are left")
	}
	s.net.Close()
}

// run serves a handler at a host.
func (s *scene) run(address string, h http.Handler, last func()) {
	host, _, _ := strings.Cut(address, ":")
	ln, err := s.net.Host(host).Listen(s.t.Context(), address)
	require.NoError(s.t, err)
	srv := &http.Server{Handler: h, ReadHeaderTimeout: time.Second}
	s.serving.Go(func() { _ = srv.Serve(ln) })
	s.stop[host] = func() {
		delete(s.stop, host)
		_ = srv.Close()
		last()
	}
}

func (s *scene) startNode(name string) {
	h, stop := s.data.start(name)
	s.run(name+":8081", h, stop)
}

func (s *scene) startMonitor(name string) {
	h, stop := s.monitors[name].start(s.net.Host(name))
	s.run(name+":8080", h, stop)
}

// crash ends a host's process as kill -9 does.
func (s *scene) crash(host string) {
	s.net.Crash(host)
	s.stop[host]()
}

// names has every monitor say that a node is the primary of an epoch.
func (s *scene) names(node string, epoch protocol.Epoch) {
	for _, m := range s.monitors {
		m.say(node, epoch)
	}
}

// failover makes another node the primary.
func (s *scene) failover(to string) { s.names(to, s.data.leads(to)) }

func (s *scene) put(key string) {
	s.t.Helper()
	_, err := s.Put(s.t.Context(), key, []byte(key))
	require.NoError(s.t, err)
}
