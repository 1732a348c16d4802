package cli

// This file tests package uiproxy against fake processes in virtual time.

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/uiproxy"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

const proxyAddress = "localhost:9000"

// proxyFixture is a UI proxy configured with the address of m1. The cluster also contains m2, the node app1 and the
// asynchronous standby far.
type proxyFixture struct {
	t       *testing.T
	net     *memnet.Net
	url     string // of the web UI, including the token and a trailing slash
	browser *http.Client

	mu       sync.Mutex                  // guards the fields below
	views    map[string]webui.View       // by process
	handlers map[string]http.HandlerFunc // by path, for all processes; the default returns the process name
	received []string                    // process, method, URI and body of each request, except view and clock queries
	header   http.Header                 // of the last request in seen
}

func withUIProxy(t *testing.T, test func(t *testing.T, f *proxyFixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &proxyFixture{t: t, net: memnet.New(1), views: map[string]webui.View{}, handlers: map[string]http.HandlerFunc{}}
		var running sync.WaitGroup
		defer time.Sleep(time.Second) // net/http lingers after a response that closes its connection
		defer running.Wait()
		defer f.net.Close()
		for _, name := range []string{"m1", "m2", "app1", "far"} {
			f.start(name, &running)
		}
		host := f.net.Host("localhost")
		listener, err := host.Listen(t.Context(), proxyAddress)
		require.NoError(t, err)
		monitors := admin.New(admin.Options{Dial: host.Dial, Authorization: func() string { return "operator" }})
		ctx, cancel := context.WithCancel(t.Context())
		ready, done := make(chan string, 1), make(chan error)
		go func() {
			done <- uiproxy.Run(ctx, uiproxy.Options{
				Listener: listener, Monitors: []string{"m1:1"}, Transport: monitors.HTTP().Transport, Timeout: framework.DefaultTimeout,
				Ready: func(url string) error { ready <- url; return nil }, Notify: func(string) {},
			})
		}()
		defer func() {
			cancel()
			require.NoError(t, <-done)
		}()
		f.url = <-ready
		f.browser = &http.Client{Transport: &http.Transport{DialContext: f.net.Host("browser").Dial}}
		test(t, f)
	})
}

func (f *proxyFixture) start(name string, running *sync.WaitGroup) {
	f.change(name, func(v *webui.View) {
		*v = webui.View{
			Reporter: name, Cluster: "c1",
			Monitors: []webui.Monitor{{Address: "m1:1", Leader: true}, {Address: "m2:1"}},
			Nodes:    []webui.Node{{Address: "app1:1"}, {Address: "far:1", HeartbeatTimeoutMS: 1}},
		}
	})
	clock := httpx.NewClock(zerolog.Nop())
	mux := http.NewServeMux()
	mux.Handle(wire.PathClock, clock)
	mux.HandleFunc(webui.PathView, func(w http.ResponseWriter, _ *http.Request) {
		f.mu.Lock()
		view := f.views[name]
		f.mu.Unlock()
		_ = json.NewEncoder(w).Encode(view)
	})
	mux.Handle("/", clock.Guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		f.mu.Lock()
		f.received = append(f.received, strings.TrimSpace(name+" "+r.Method+" "+r.RequestURI+" "+string(body)))
		f.header = r.Header
		response := f.handlers[r.URL.Path]
		f.mu.Unlock()
		if response == nil {
			_, _ = io.WriteString(w, name)
			return
		}
		response(w, r)
	})))
	listener, err := f.net.Host(name).Listen(f.t.Context(), name+":1")
	require.NoError(f.t, err)
	running.Go(func() { _ = http.Serve(listener, mux) })
}

func (f *proxyFixture) change(name string, change func(*webui.View)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	view := f.views[name]
	change(&view)
	f.views[name] = view
}

func (f *proxyFixture) on(path string, response http.HandlerFunc) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.handlers[path] = response
}

func (f *proxyFixture) requests() ([]string, http.Header) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.received), f.header
}

// send sends a request of the form "METHOD URL BODY", where URL is relative to the web UI. fields holds alternating
// header names and values.
func (f *proxyFixture) send(request string, fields ...string) (*http.Response, string) {
	f.t.Helper()
	words := append(strings.SplitN(request, " ", 3), "")
	target := f.url + words[1]
	if strings.HasPrefix(words[1], "/") {
		target = "http://" + proxyAddress + words[1]
	}
	req, err := http.NewRequest(words[0], target, strings.NewReader(words[2]))
	require.NoError(f.t, err)
	for pair := range slices.Chunk(fields, 2) {
		req.Header.Set(pair[0], pair[1])
	}
	req.Host = req.Header.Get("Host")
	res, err := f.browser.Do(req)
	require.NoError(f.t, err)
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	require.NoError(f.t, err)
	return res, string(body)
}

func (f *proxyFixture) body(request string, fields ...string) string {
	f.t.Helper()
	_, body := f.send(request, fields...)
	return body
}

// source returns the process that serves a read. The response must arrive within the web UI's view timeout.
func (f *proxyFixture) source() string {
	f.t.Helper()
	start := time.Now()
	name := f.body("GET page/data")
	require.Less(f.t, time.Since(start), 2500*time.Millisecond)
	return name
}

func TestUIProxy_ServesUIUnderToken(t *testing.T) {
	withUIProxy(t, func(t *testing.T, f *proxyFixture) {
		base, _ := url.Parse(f.url)
		res, index := f.send("GET " + strings.TrimSuffix(base.Path, "/"))
		require.Equal(t, f.url, res.Request.URL.String())
		links := regexp.MustCompile(`(?:src|href)="([^":]+)"`).FindAllStringSubmatch(index, -1)
		require.NotEmpty(t, links)
		for _, link := range append(links, []string{1: ""}, []string{1: "page/view"}) {
			res, _ := f.send("GET " + link[1])
			require.Equal(t, http.StatusOK, res.StatusCode, "the web UI must use relative URLs: %s", link[1])
			require.Equal(t, []string{"no-referrer"}, res.Header["Referrer-Policy"])
			require.Equal(t, []string{"same-origin"}, res.Header["Cross-Origin-Resource-Policy"])
			require.Contains(t, res.Header.Get("Content-Security-Policy"), "frame-ancestors 'none'")
		}
	})
}

func TestUIProxy_ForwardsOnlyUIRequests(t *testing.T) {
	withUIProxy(t, func(t *testing.T, f *proxyFixture) {
		token := strings.Split(f.url, "/")[3]
		for _, rejected := range [][]string{
			{"GET /"},
			{"GET /page/view", "Cookie", "token=" + token, "Referer", f.url},
			{"GET /" + token[1:] + "/page/view"},
			{"GET /" + token + "A/page/view"},
			{"GET /" + token + "%2Fpage/view"},
			{"GET page/data", "Host", "rebound.example:9000"},
			{"GET page/data", "Host", "127.0.0.1.example"},
			{"GET page/data", "Host", "10.0.0.1:9000"},
			{"GET page/data", "Host", "understudy.internal"},
			{"POST v1/switchover", "Origin", "http://localhost:9001"},
			{"POST v1/switchover", "Origin", "null"},
			{"PUT v1/maps/m/kv/k", "Sec-Fetch-Site", "same-site"},
			{"GET v1/events", "Upgrade", "websocket", "Origin", "http://other.example"},
			{"GET internal/rpc"},
			{"GET v1/maps/m/kv/../../../../internal/rpc"},
			{"POST v1/users"},
			{"GET v1/backup"},
			{"DELETE v1/maps/m"},
			{"PATCH v1/maps/m/state"},
			{"POST page/view"},
		} {
			res, body := f.send(rejected[0], rejected[1:]...)
			require.Equal(t, http.StatusForbidden, res.StatusCode, rejected)
			require.NotContains(t, body, token)
		}
		var want []string
		for _, request := range []string{
			"GET page/data?map=m", "GET v1/events?since=3", "GET v1/maps/m/kv/a%2F%2F..%ff?revision=2",
			"PUT v1/maps/m/kv/%2F v", "DELETE v1/maps/m/kv/k", "POST v1/switchover {}",
			"PUT v1/nodes/n/maintenance {}", "POST v1/nodes/n/kill", "POST v1/nodes/n/freeze {}",
		} {
			// Simulate a port remapped by ssh -L.
			require.Equal(t, "m1", f.body(request, "Host", "127.0.0.1:7", "Origin", "http://127.0.0.1:7"), request)
			want = append(want, "m1 "+strings.Replace(request, " ", " /", 1))
		}
		requests, _ := f.requests()
		require.Equal(t, want, requests)
	})
}

func TestUIProxy_FiltersHeaders(t *testing.T) {
	withUIProxy(t, func(t *testing.T, f *proxyFixture) {
		f.on("/page/data", func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Set-Cookie", "a=b")
			httpx.WriteError(w, problem.Errorf(problem.Unauthenticated, "wrong password"))
		})
		res, body := f.send("GET page/data", "If-Match", `"7"`, "Authorization", "other", "Understudy-User", "root",
			wire.HeaderForwarded, "x", "Referer", f.url, "Cookie", "a=b", "Connection", "Upgrade", "Upgrade", "understudy")
		_, header := f.requests()
		require.Equal(t, http.Header{"If-Match": {`"7"`}, "Authorization": {"operator"}}, header)
		require.Contains(t, body, "wrong password")
		require.NotContains(t, res.Header, "Set-Cookie")
		require.NotContains(t, res.Header, "Www-Authenticate")
		require.Equal(t, "no-store", res.Header.Get("Cache-Control"))
	})
}

func TestUIProxy_FailsOverToOtherProcesses(t *testing.T) {
	for name, fail := range map[string]func(*memnet.Net, string){
		"crash": (*memnet.Net).Crash, "power loss": (*memnet.Net).PowerOff, "freeze": (*memnet.Net).Freeze,
	} {
		t.Run(name, func(t *testing.T) {
			withUIProxy(t, func(t *testing.T, f *proxyFixture) {
				fail(f.net, "m1")
				require.Equal(t, "m2", f.source())
				fail(f.net, "m2")
				require.Equal(t, "app1", f.body("PUT v1/maps/m/kv/k v"), "an unsent write also fails over")
				require.Equal(t, "app1", f.source())
				fail(f.net, "app1")
				require.Contains(t, f.body("GET page/data"), "no monitor or node is serving the web UI")
				if name == "freeze" {
					f.net.Unfreeze("app1")
					time.Sleep(framework.DefaultTimeout)
					require.Equal(t, "app1", f.source())
					f.net.Unfreeze("m2")
					time.Sleep(2 * time.Second)
					require.Equal(t, "m2", f.source())
				}
			})
		})
	}
}

func TestUIProxy_AvoidsStaleViewsAndOtherClusters(t *testing.T) {
	withUIProxy(t, func(t *testing.T, f *proxyFixture) {
		noLeader := func(v *webui.View) { v.Monitors = nil }
		f.change("m1", noLeader)
		f.change("m2", func(v *webui.View) { v.Cluster = "c2" })
		time.Sleep(2 * time.Second)
		require.Equal(t, "app1", f.source())
		f.change("app1", noLeader)
		for range 3 {
			time.Sleep(time.Second)
			require.Equal(t, "app1", f.source(), "ties keep the current source")
		}
	})
}

func TestUIProxy_StreamsEventsUntilSourceHangs(t *testing.T) {
	withUIProxy(t, func(t *testing.T, f *proxyFixture) {
		const quiet = 25 * time.Second // longer than the server's read timeouts
		f.on(wire.PathEvents, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", httpx.EventsType)
			_ = http.NewResponseController(w).Flush()
			time.Sleep(quiet)
			_, _ = w.Write(httpx.AppendEvent(nil, "1", "history", []byte("{}")))
			_ = http.NewResponseController(w).Flush()
			<-t.Context().Done()
		})
		res, err := f.browser.Get(f.url + "v1/events")
		require.NoError(t, err)
		defer res.Body.Close()
		events := httpx.NewEventReader(res.Body, wire.MaxEvent)
		_, err = events.Next()
		require.NoError(t, err)
		f.net.Freeze("m1")
		start := time.Now()
		_, err = events.Next()
		require.Error(t, err)
		require.Less(t, time.Since(start), 2*time.Second)
	})
}

func TestUIProxy_NeverRetriesWrites(t *testing.T) {
	for _, request := range []string{"POST v1/switchover {}", "PUT v1/maps/m/kv/k v", "DELETE v1/maps/m/kv/k"} {
		for _, fail := range []func(*memnet.Net, string){(*memnet.Net).Crash, (*memnet.Net).Freeze} {
			withUIProxy(t, func(t *testing.T, f *proxyFixture) {
				f.on("/"+strings.Fields(request)[1], func(http.ResponseWriter, *http.Request) { fail(f.net, "m1") })
				// This header would make net/http retry the request automatically.
				require.Contains(t, f.body(request, "Idempotency-Key", "k"), problem.OutcomeUnknown)
				requests, _ := f.requests()
				require.Len(t, requests, 1)
			})
		}
	}
}

func TestUIProxy_PreservesAdminRequestDeadline(t *testing.T) {
	withUIProxy(t, func(t *testing.T, f *proxyFixture) {
		var clock wire.Clock
		require.NoError(t, json.Unmarshal([]byte(f.body("GET v1/clock")), &clock))
		require.Zero(t, clock.MS)
		f.net.Crash("m1")
		require.Equal(t, "m2", f.body("POST v1/switchover", wire.HeaderDeadline, clock.RunID+".9000"))
		time.Sleep(9 * time.Second)
		require.Contains(t, f.body("POST v1/switchover", wire.HeaderDeadline, clock.RunID+".9000"), problem.RequestExpired)
		requests, _ := f.requests()
		require.Len(t, requests, 1)
	})
}

func TestUIProxy_LimitsConnectionsAndBodies(t *testing.T) {
	withUIProxy(t, func(t *testing.T, f *proxyFixture) {
		anonymous := f.net.Host("stranger")
		dial := func() net.Conn {
			conn, err := anonymous.Dial(t.Context(), "tcp", proxyAddress)
			require.NoError(t, err)
			synctest.Wait()
			return conn
		}
		isOpen := func(conn net.Conn) bool {
			_ = conn.SetReadDeadline(time.Now().Add(time.Millisecond))
			_, err := io.ReadAll(conn)
			return errors.Is(err, os.ErrDeadlineExceeded)
		}
		path := strings.TrimPrefix(f.url, "http://"+proxyAddress)
		operator := dial()
		_, _ = io.WriteString(operator, "GET "+path+"v1/clock HTTP/1.1\r\nHost: localhost\r\n\r\n")
		require.True(t, isOpen(operator))
		var idle []net.Conn
		for range uiproxy.MaxConnections - 1 {
			idle = append(idle, dial())
		}
		require.True(t, isOpen(idle[0]))
		require.Equal(t, "m1", f.source(), "idle connections do not lock the operator out")
		require.Equal(t, []bool{true, false, true}, []bool{isOpen(operator), isOpen(idle[0]), isOpen(idle[1])})

		_, _ = io.WriteString(idle[1], "PUT "+path+"v1/maps/m/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: "+
			strconv.Itoa(kv.MaxTxn+1)+"\r\n\r\n")
		_ = idle[1].SetReadDeadline(time.Time{})
		response, _ := io.ReadAll(idle[1])
		require.Contains(t, string(response), problem.TooLarge)
		time.Sleep(httpx.BodyTimeout)
		require.False(t, isOpen(idle[2]))
	})
}
