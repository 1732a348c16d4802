package cli

import (
	"bufio"
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// fakeMonitor is a monitor with scripted responses, keyed by "METHOD /path". It also acts as the primary of the maps
// default and orders for the client library.
type fakeMonitor struct {
	address   string
	dial      secure.Dial // reaches address; nil means TCP
	clock     *httpx.Clock
	data      *fakemap.Map
	ordersMap *fakemap.Map
	rpcServer *rpc.Server
	onLine    func(lines int) // called after each line that runUntilLines reads
	mu        sync.Mutex      // guards the fields below
	handlers  map[string]http.HandlerFunc
	received  []string // method, URI and body of each request
}

func newFakeMonitor(t *testing.T) *fakeMonitor {
	t.Helper()
	srv := httptest.NewUnstartedServer(nil)
	t.Cleanup(srv.Close)

	f := newUnstartedFakeMonitor(t, srv.Listener.Addr().String())
	srv.Config.Handler = f
	srv.Start()
	return f
}

// newInMemoryMonitor returns a fakeMonitor for a synctest bubble. A test that sets a short --timeout needs virtual
// time, because on a busy machine the timeout could expire before the first response.
func newInMemoryMonitor(t *testing.T) *fakeMonitor {
	t.Helper()
	f := newUnstartedFakeMonitor(t, "m1:8080")
	f.serve(t, f.listenInMemory(t))
	return f
}

// listenInMemory listens at f's address on a new in-memory network, and makes f's commands use that network.
func (f *fakeMonitor) listenInMemory(t *testing.T) net.Listener {
	t.Helper()
	network := memnet.New(1)
	ln, err := network.Host("m1").Listen(t.Context(), f.address)
	require.NoError(t, err)

	f.dial = network.Host("client").Dial
	return ln
}

// serve serves f on ln until the test ends. It must be called in a synctest bubble.
func (f *fakeMonitor) serve(t *testing.T, ln net.Listener) {
	srv := &http.Server{Handler: f, ReadHeaderTimeout: time.Second}
	var serving sync.WaitGroup
	serving.Go(func() { _ = srv.Serve(ln) })

	t.Cleanup(func() {
		_ = srv.Close()
		serving.Wait()
		time.Sleep(5 * time.Second) // Handlers may still be sleeping.
	})
}

// emptyNetwork returns a dial function for an in-memory network on which every connection is refused.
func emptyNetwork() secure.Dial { return memnet.New(1).Host("client").Dial }

// newUnstartedFakeMonitor returns a fakeMonitor that the caller must serve at address.
func newUnstartedFakeMonitor(t *testing.T, address string) *fakeMonitor {
	t.Helper()
	f := &fakeMonitor{clock: httpx.NewClock(zerolog.Nop()), handlers: map[string]http.HandlerFunc{}, data: fakemap.New("app1"), ordersMap: fakemap.New("app2")}
	maps := kv.ByMap(func(id protocol.MapID) (kv.Service, error) {
		if id == ordersID {
			return f.ordersMap, nil
		}
		return f.data, nil
	})
	f.serveMaps(t, maps)
	f.address = address
	f.stream("/v1/events", f.primaryEvent(t), event(t, "7", wire.EventPrimary, f.ordersPrimary()))
	f.on("GET /v1/maps/orders", wire.MapStatus{Map: ordersID, Name: "orders"})
	f.on("GET /v1/maps/users", protocol.NoSuchMapError("users"))
	return f
}

// serveMaps sets the service behind the client library. It must be called before the first request.
func (f *fakeMonitor) serveMaps(t *testing.T, maps kv.Service) {
	t.Helper()
	f.rpcServer = rpc.NewServer(rpc.Services{
		Local: maps, Any: maps, CheckServing: func(context.Context, protocol.MapID, bool) error { return nil },
	}, nil, zerolog.Nop())
	t.Cleanup(f.rpcServer.Close)
}

func (f *fakeMonitor) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch r.URL.Path {
	case wire.PathClock:
		f.clock.ServeHTTP(w, r)
		return
	case rpc.Path:
		f.rpcServer.ServeHTTP(w, r)
		return
	}
	body, _ := io.ReadAll(r.Body)
	f.mu.Lock()
	f.received = append(f.received, strings.TrimSpace(r.Method+" "+r.RequestURI+" "+string(body)))
	h := f.handlers[r.Method+" "+r.URL.Path]
	if h == nil {
		h = f.handlers[anyOtherCall]
	}
	f.mu.Unlock()
	if h == nil {
		httpx.WriteError(w, problem.Errorf(problem.NotFound, "the fake has no %s %s", r.Method, r.URL.Path))
		return
	}
	h(w, r)
}

func (f *fakeMonitor) requests() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.received
}

// anyOtherCall stands for all calls that have no response of their own.
const anyOtherCall = "*"

// on sets the response to a call. Strings are sent verbatim, problems as errors, and anything else as JSON.
func (f *fakeMonitor) on(call string, response any) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.handlers[call] = func(w http.ResponseWriter, _ *http.Request) {
		switch a := response.(type) {
		case string:
			_, _ = io.WriteString(w, a)
		case *problem.Error:
			httpx.WriteError(w, a)
		default:
			_ = json.NewEncoder(w).Encode(a)
		}
	}
}

type result struct {
	code           int
	stdout, stderr string
}

func run(t *testing.T, stdin string, args ...string) result {
	t.Helper()
	return runOn(t, nil, stdin, args...)
}

// runOn runs a command on the network that dial reaches.
func runOn(t *testing.T, dial secure.Dial, stdin string, args ...string) result {
	t.Helper()
	var out, errs strings.Builder
	code := framework.Process{
		Args: args, Env: func(string) string { return "" },
		Stdin: strings.NewReader(stdin), Stdout: &out, Stderr: &errs, Dial: dial,
	}.Run(t.Context(), Commands())
	return result{code, out.String(), errs.String()}
}

func (f *fakeMonitor) run(t *testing.T, args ...string) result {
	t.Helper()
	return runOn(t, f.dial, "", append([]string{"--monitor", f.address}, args...)...)
}

func (f *fakeMonitor) put(t *testing.T, pairs ...string) {
	t.Helper()
	for i := 0; i < len(pairs); i += 2 {
		f.write(t, kv.Op{Kind: kv.OpPut, Key: pairs[i], Value: pairs[i+1]})
	}
}

// write applies ops to the default map.
func (f *fakeMonitor) write(t *testing.T, ops ...kv.Op) {
	t.Helper()
	_, err := f.data.Txn(t.Context(), &kv.Txn{Then: ops})
	require.NoError(t, err)
}

// revision returns the current revision of the default map.
func (f *fakeMonitor) revision(t *testing.T) kv.Revision {
	t.Helper()
	res, err := f.data.Range(t.Context(), &kv.RangeRequest{End: kv.NoEnd})
	require.NoError(t, err)
	return res.Revision
}

const ordersID protocol.MapID = 7

func (f *fakeMonitor) ordersPrimary() wire.PrimaryEvent {
	return wire.PrimaryEvent{Cluster: "c1", Map: ordersID, MapName: "orders", Name: "app2", Address: f.address, Epoch: 1, Version: 1, Serving: true}
}

// stream makes path send events and then keep the response open.
func (f *fakeMonitor) stream(path string, events ...[]byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.handlers["GET "+path] = func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", httpx.EventsType)
		for _, e := range events {
			_, _ = w.Write(e)
		}
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	}
}

func event(t *testing.T, id, name string, v any) []byte {
	t.Helper()
	text, err := json.Marshal(v)
	require.NoError(t, err)
	return httpx.AppendEvent(nil, id, name, text)
}

func (f *fakeMonitor) primaryEvent(t *testing.T) []byte {
	t.Helper()
	return event(t, "7", wire.EventPrimary, wire.PrimaryEvent{
		Cluster: "c1", MapName: "default", Name: "app1", Address: f.address, Epoch: 3, Version: 9, Serving: true,
	})
}

// runUntilLines runs a command until it has printed n lines, then interrupts it like Ctrl-C.
func (f *fakeMonitor) runUntilLines(t *testing.T, n int, args ...string) (lines []string, code int) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	out, in := io.Pipe()
	done := make(chan int, 1)
	go func() {
		done <- framework.Process{
			Args: append([]string{"--monitor", f.address}, args...), Env: func(string) string { return "" },
			Stdin: strings.NewReader(""), Stdout: in, Stderr: io.Discard, Dial: f.dial,
		}.Run(ctx, Commands())
		_ = in.Close()
	}()
	scanner := bufio.NewScanner(out)
	for len(lines) < n && scanner.Scan() {
		lines = append(lines, scanner.Text())
		if f.onLine != nil {
			f.onLine(len(lines))
		}
	}
	cancel()
	_, _ = io.Copy(io.Discard, out) // drain
	return lines, <-done
}
