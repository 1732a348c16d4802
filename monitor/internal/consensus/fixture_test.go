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
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/skew"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

func testOptions(dir string) Options {
	return Options{Name: "m1", Dir: dir, Settings: protocol.DefaultSettings(), Log: zerolog.Nop()}
}

// openLeader opens a store and waits until it is the leader. The caller must close it.
func openLeader(tb testing.TB, o Options) *Store {
	tb.Helper()
	isLeader := make(chan bool, 16)
	onLeader := o.OnLeader
	o.OnLeader = func(l bool) {
		isLeader <- l
		if onLeader != nil {
			onLeader(l)
		}
	}
	store, err := Open(tb.Context(), o)
	require.NoError(tb, err)
	select {
	case l := <-isLeader:
		require.True(tb, l)
	case <-time.After(5 * time.Second):
		require.Fail(tb, "the store did not become the leader")
	}
	return store
}

// eventCommand returns a command that is always accepted and adds an event to the history.
func eventCommand(n int) registry.Command {
	return registry.Command{RecordEvent: &registry.HistoryEvent{Kind: "test", Note: fmt.Sprint(n)}}
}

func register(name string) registry.Command {
	return registry.Command{Register: &registry.Register{Empty: true, Node: registry.NodeEntry{
		Name: name, UUID: protocol.UUID("uuid-" + name), Incarnation: protocol.Incarnation{Count: 1, Nonce: "aa"}, Address: "127.0.0.1:1",
	}}}
}

// eventDetails returns the details of all test events in the history.
func eventDetails(f registry.Registry) (out []string) {
	for _, e := range f.History {
		if e.Kind == "test" {
			out = append(out, e.Note)
		}
	}
	return out
}

func sequence(n int) (out []string) {
	for i := range n {
		out = append(out, fmt.Sprint(i))
	}
	return out
}

// fixture runs monitors on an in-memory network, each with its own data directory.
type fixture struct {
	t       *testing.T
	net     *memnet.Net
	dirs    map[string]string // by host
	running map[string]*process

	bucket *memoryBucket

	movedFrom map[string]string // the previous host of each monitor, by name
}

// process is a running monitor.
type process struct {
	*Membership
	server  *http.Server
	stop    context.CancelFunc // cancels Run
	exited  chan error         // receives the result of Run
	stalled *atomic.Bool       // blocks log writes while true
}

func withFixture(t *testing.T, fn func(t *testing.T, f *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t, net: skew.New(t).Network(), dirs: map[string]string{}, running: map[string]*process{}}
		f.bucket = &memoryBucket{objects: map[string]string{}}
		defer f.net.Close()
		defer func() {
			for host := range f.running {
				f.stop(host)
			}
		}()
		fn(t, f)
	})
}

// start starts a monitor on the host of the same name, with peers as --peers.
func (f *fixture) start(name string, peers ...string) *process {
	f.t.Helper()
	p := f.open(name, name, peers...)
	f.run(p)
	return p
}

// open is like start, but on any host and without calling [Membership.Run].
func (f *fixture) open(host, name string, peers ...string) *process {
	f.t.Helper()
	var list []Peer
	for _, p := range peers {
		list = append(list, Peer{p, p + ":80"})
	}
	return f.openWith(host, name, list)
}

func (f *fixture) openWith(host, name string, peers []Peer) *process {
	f.t.Helper()
	if f.dirs[host] == "" {
		f.dirs[host] = f.t.TempDir()
	}
	h, o := f.net.Host(host), testOptions(f.dirs[host])
	o.Name, o.Address, o.Dial = name, host+":80", h.Dial
	o.Encryption = func() *wire.Encryption { return nil }
	o.HeartbeatAges = func() map[string]int64 { return map[string]int64{"app1": 20} }
	o.Peers, o.Bucket, o.MovedFrom = peers, f.bucket, f.movedFrom[name]+":80"
	stalled := new(atomic.Bool)
	o.BeforeWrite = func() error {
		for stalled.Load() {
			time.Sleep(heartbeatInterval)
		}
		return nil
	}
	store, err := Open(f.t.Context(), o)
	require.NoError(f.t, err)
	p := &process{Membership: NewMembership(store), stop: func() {}, exited: make(chan error, 1), stalled: stalled}
	ln, err := h.Listen(f.t.Context(), host+":80")
	require.NoError(f.t, err)
	p.server = &http.Server{Handler: p.handler(host), ReadHeaderTimeout: time.Second}
	go func() { _ = p.server.Serve(ln) }()
	f.running[host] = p
	return p
}

func (f *fixture) run(p *process) {
	var ctx context.Context
	ctx, p.stop = context.WithCancel(f.t.Context())
	go func() { p.exited <- p.Run(ctx) }()
	go func() {
		for wake.Sleep(ctx, wake.Until(heartbeatInterval)) == nil {
			p.HandleNodeHeartbeat(&protocol.NodeReport{Name: "app1"})
		}
	}()
}

// handler serves the internal monitor endpoints. On any other path, the leader responds with the client's address.
func (p *process) handler(host string) http.Handler {
	mux := http.NewServeMux()
	response := func(w http.ResponseWriter, v any, err error) {
		if err != nil {
			httpx.WriteError(w, err)
			return
		}
		_ = json.NewEncoder(w).Encode(v)
	}
	mux.Handle("GET "+wire.PathRaft, p.Store.Link())
	mux.HandleFunc("POST "+wire.PathQueryPeer, func(w http.ResponseWriter, store *http.Request) {
		var report wire.MonitorReport
		_ = json.NewDecoder(store.Body).Decode(&report)
		response(w, p.QueryPeer(report), nil)
	})
	mux.HandleFunc("POST "+wire.PathTestBucket, func(w http.ResponseWriter, store *http.Request) {
		var test wire.BucketTest
		_ = json.NewDecoder(store.Body).Decode(&test)
		response(w, test, p.TestBucket(store.Context(), test.URL))
	})
	mux.Handle("POST "+wire.PathJoin, p.AtLeader(http.HandlerFunc(func(w http.ResponseWriter, store *http.Request) {
		var report wire.MonitorReport
		_ = json.NewDecoder(store.Body).Decode(&report)
		response(w, p.LocalReport(), p.Join(store.Context(), report))
	})))
	mux.Handle("DELETE "+wire.PathMonitors+"/{name}", p.AtLeader(http.HandlerFunc(func(w http.ResponseWriter, store *http.Request) {
		response(w, wire.Monitors{}, p.Remove(store.Context(), store.PathValue("name")))
	})))
	mux.Handle("/", access.NewGuard(host).Handler(p.AtLeader(http.HandlerFunc(func(w http.ResponseWriter, store *http.Request) {
		_, _ = w.Write([]byte(p.Name + " served " + store.RemoteAddr))
	}))))
	return mux
}

// stop stops the monitor on host.
func (f *fixture) stop(host string) {
	p := f.running[host]
	delete(f.running, host)
	p.stop()
	require.NoError(f.t, p.Store.Close())
	_ = p.server.Close()
	synctest.Wait()
}

// stallLog blocks all log writes on host until repair is called.
func (f *fixture) stallLog(host string) (repair func()) {
	stalled := f.running[host].stalled
	stalled.Store(true)
	return func() { stalled.Store(false) }
}

// wipe discards host's data directory.
func (f *fixture) wipe(host string) { f.dirs[host] = "" }

// startThree bootstraps m1 to m3 with m1 as the leader. It returns midway between two rounds, because rounds run at
// fixed clock times and a test acting at such a time would race with them.
func startThree(f *fixture) (m1, m2, m3 *process) {
	return f.startCluster("m1", "m2", "m3")["m1"], f.running["m2"], f.running["m3"]
}

func (f *fixture) startCluster(names ...string) map[string]*process {
	f.t.Helper()
	for _, name := range names {
		f.start(name, names...)
	}
	time.Sleep(2*roundInterval + roundInterval/2)
	require.True(f.t, f.running["m1"].Store.IsLeader())
	return f.running
}

// transferLeadership transfers leadership halfway between two heartbeats. hashicorp/raft handles a heartbeat concurrently
// with TimeoutNow, so one that arrives in the same instant can make the candidate a follower again. The transfer then
// times out, and the leader stays.
func (f *fixture) transferLeadership(from *process, to string) {
	f.t.Helper()
	time.Sleep(wake.Until(heartbeatInterval) + heartbeatInterval/2)
	require.NoError(f.t, from.Store.TransferLeadership(f.t.Context(), to))
}

// disableRaft stops all Raft traffic, so that every monitor responds but none is the leader.
func (f *fixture) disableRaft() {
	for _, p := range f.running {
		p.stop()
		p.Store.link.setEnabled(false)
	}
	time.Sleep(time.Second)
	for _, p := range f.running {
		require.False(f.t, p.Store.IsLeader())
	}
}

// voters returns the voters known to p, as NAME@ADDRESS.
func (p *process) voters() (out []string) {
	for _, m := range p.Store.members() {
		if m.Voter {
			out = append(out, m.Name+"@"+m.Address)
		}
	}
	return out
}

func (f *fixture) post(at, path string, header ...string) (int, string) {
	f.t.Helper()
	client := &http.Client{Transport: &http.Transport{DialContext: f.net.Host("client").Dial, DisableKeepAlives: true}}
	req, err := http.NewRequestWithContext(f.t.Context(), http.MethodPost, "http://"+at+":80"+path, strings.NewReader("{}"))
	require.NoError(f.t, err)
	for i := 0; i+1 < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	res, err := client.Do(req)
	require.NoError(f.t, err)
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	require.NoError(f.t, err)
	return res.StatusCode, string(text)
}

// cloneDir clones a data directory that is not in use.
func cloneDir(t *testing.T, dir string) string {
	t.Helper()
	to := filepath.Join(t.TempDir(), "copy")
	require.NoError(t, os.CopyFS(to, os.DirFS(dir)))
	return to
}
