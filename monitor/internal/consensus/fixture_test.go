package consensus

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

func testOptions(dir string) Options {
	return Options{Name: "m1", Dir: dir, Settings: protocol.DefaultSettings(), Log: zerolog.Nop()}
}

// openLeading opens a registry and waits until it leads. The caller must close it.
func openLeading(tb testing.TB, o Options) *Store {
	tb.Helper()
	leads := make(chan bool, 16)
	told := o.OnLeader
	o.OnLeader = func(l bool) {
		leads <- l
		if told != nil {
			told(l)
		}
	}
	r, err := Open(tb.Context(), o)
	require.NoError(tb, err)
	select {
	case l := <-leads:
		require.True(tb, l)
	case <-time.After(5 * time.Second):
		require.Fail(tb, "the registry did not come to lead")
	}
	return r
}

// note returns a command that is always accepted and adds an event to the history.
func note(n int) registry.Command {
	return registry.Command{Note: &registry.HistoryEvent{Kind: "test", Detail: fmt.Sprint(n)}}
}

func register(name string) registry.Command {
	return registry.Command{Register: &registry.Register{Empty: true, Node: registry.NodeEntry{
		Name: name, UUID: protocol.UUID("uuid-" + name), Boot: protocol.Boot{Count: 1, Nonce: "aa"}, Address: "127.0.0.1:1",
	}}}
}

// notes returns the details of all test events in the history.
func notes(s registry.Registry) (out []string) {
	for _, e := range s.History {
		if e.Kind == "test" {
			out = append(out, e.Detail)
		}
	}
	return out
}

func upTo(n int) (out []string) {
	for i := range n {
		out = append(out, fmt.Sprint(i))
	}
	return out
}

// scene is monitors on a network, each with its registry on a disk.
type scene struct {
	t    *testing.T
	net  *memnet.Net
	dirs map[string]string // by host
	on   map[string]*process
}

// process is a running monitor.
type process struct {
	*Membership
	server *http.Server
	stop   context.CancelFunc // of Run
	ended  chan error         // what Run returned
}

func play(t *testing.T, fn func(t *testing.T, s *scene)) {
	synctest.Test(t, func(t *testing.T) {
		s := &scene{t: t, net: memnet.New(1), dirs: map[string]string{}, on: map[string]*process{}}
		defer s.net.Close()
		defer func() {
			for host := range s.on {
				s.end(host)
			}
		}()
		fn(t, s)
	})
}

// start starts a monitor on the host of its name, with the flag -peers.
func (s *scene) start(name string, peers ...string) *process {
	s.t.Helper()
	p := s.open(name, name, peers...)
	s.run(p)
	return p
}

// open is start without [Membership.Run], on any host.
func (s *scene) open(host, name string, peers ...string) *process {
	s.t.Helper()
	var list []Peer
	for _, p := range peers {
		list = append(list, Peer{p, p + ":80"})
	}
	return s.openWith(host, name, list)
}

func (s *scene) openWith(host, name string, peers []Peer) *process {
	s.t.Helper()
	if s.dirs[host] == "" {
		s.dirs[host] = s.t.TempDir()
	}
	h, o := s.net.Host(host), testOptions(s.dirs[host])
	o.Name, o.Address, o.Dial = name, host+":80", h.Dial
	o.Encryption = func() *wire.Encryption { return nil }
	o.Hears = func() map[string]int64 { return map[string]int64{"app1": 20} }
	o.Peers = peers
	r, err := Open(s.t.Context(), o)
	require.NoError(s.t, err)
	p := &process{Membership: NewMembership(r), stop: func() {}, ended: make(chan error, 1)}
	ln, err := h.Listen(s.t.Context(), host+":80")
	require.NoError(s.t, err)
	p.server = &http.Server{Handler: p.port(host), ReadHeaderTimeout: time.Second}
	go func() { _ = p.server.Serve(ln) }()
	s.on[host] = p
	return p
}

func (s *scene) run(p *process) {
	var ctx context.Context
	ctx, p.stop = context.WithCancel(s.t.Context())
	go func() { p.ended <- p.Run(ctx) }()
}

// port has the paths that monitors use among themselves. At all others, the leader says who asked.
func (p *process) port(host string) http.Handler {
	mux := http.NewServeMux()
	answer := func(w http.ResponseWriter, v any, err error) {
		if err != nil {
			web.WriteError(w, err)
			return
		}
		_ = json.NewEncoder(w).Encode(v)
	}
	mux.Handle("GET "+wire.PathRaft, p.Store.Link())
	mux.HandleFunc("POST "+wire.PathMeet, func(w http.ResponseWriter, r *http.Request) {
		var who wire.MonitorSelf
		_ = json.NewDecoder(r.Body).Decode(&who)
		answer(w, p.Meet(who), nil)
	})
	mux.Handle("POST "+wire.PathJoin, p.AtLeader(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var who wire.MonitorSelf
		_ = json.NewDecoder(r.Body).Decode(&who)
		answer(w, p.Self(), p.Join(r.Context(), who))
	})))
	mux.Handle("DELETE "+wire.PathMonitors+"/{name}", p.AtLeader(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		answer(w, wire.Monitors{}, p.Remove(r.Context(), r.PathValue("name")))
	})))
	mux.Handle("/", access.NewGuard(host).Handler(p.AtLeader(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = w.Write([]byte(p.Name + " was asked by " + r.RemoteAddr))
	}))))
	return mux
}

// end stops the monitor on a host.
func (s *scene) end(host string) {
	p := s.on[host]
	delete(s.on, host)
	p.stop()
	require.NoError(s.t, p.Store.Close())
	_ = p.server.Close()
	synctest.Wait()
}

// wipe deletes the disk of a host.
func (s *scene) wipe(host string) { s.dirs[host] = "" }

// three starts the monitors m1 to m3, which have agreed, with m1 leading. It returns half-way between
// two rounds: rounds fall on fixed moments of the clock, and what a test does at such a moment would
// race with them.
func three(s *scene) (m1, m2, m3 *process) {
	return s.several("m1", "m2", "m3")["m1"], s.on["m2"], s.on["m3"]
}

func (s *scene) several(names ...string) map[string]*process {
	s.t.Helper()
	for _, name := range names {
		s.start(name, names...)
	}
	time.Sleep(2*roundEvery + roundEvery/2)
	require.True(s.t, s.on["m1"].Store.Leader())
	return s.on
}

// silence ends all messages of Raft. So no monitor leads, though all answer.
func (s *scene) silence() {
	for _, p := range s.on {
		p.stop()
		p.Store.link.takePart(false)
	}
	time.Sleep(time.Second)
	for _, p := range s.on {
		require.False(s.t, p.Store.Leader())
	}
}

// voters returns the members of the registry as a monitor knows them, NAME@ADDRESS.
func (p *process) voters() (out []string) {
	for _, m := range p.Store.members() {
		if m.Voter {
			out = append(out, m.Name+"@"+m.Address)
		}
	}
	return out
}

func (s *scene) ask(at, path string, header ...string) (int, string) {
	s.t.Helper()
	client := &http.Client{Transport: &http.Transport{DialContext: s.net.Host("client").Dial, DisableKeepAlives: true}}
	req, err := http.NewRequestWithContext(s.t.Context(), http.MethodPost, "http://"+at+":80"+path, strings.NewReader("{}"))
	require.NoError(s.t, err)
	for i := 0; i+1 < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	res, err := client.Do(req)
	require.NoError(s.t, err)
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	require.NoError(s.t, err)
	return res.StatusCode, string(text)
}

// copyOf copies a data directory that is not in use.
func copyOf(t *testing.T, dir string) string {
	t.Helper()
	to := filepath.Join(t.TempDir(), "copy")
	require.NoError(t, os.CopyFS(to, os.DirFS(dir)))
	return to
}
