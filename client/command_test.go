package main

import (
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// fake is a monitor whose answers the test chooses by "METHOD /path". It has the default map
// and the map orders, too: for the library it is the primary.
type fake struct {
	address string
	clock   *web.Clock
	data    *fakemap.Map
	orders  *fakemap.Map
	calls   *rpc.Server
	shown   func(lines int) // is called with each line that an interrupted command prints
	mu      sync.Mutex      // guards the fields below
	answers map[string]http.HandlerFunc
	seen    []string // method, URI and body of each request
}

func newFake(t *testing.T) *fake {
	t.Helper()
	f := &fake{clock: web.NewClock(zerolog.Nop()), answers: map[string]http.HandlerFunc{}, data: fakemap.New("app1"), orders: fakemap.New("app2")}
	maps := kv.ByMap(func(id protocol.MapID) (kv.Service, error) {
		if id == ordersID {
			return f.orders, nil
		}
		return f.data, nil
	})
	f.calls = rpc.NewServer(rpc.Services{
		Local: maps, Any: maps, Serves: func(context.Context, protocol.MapID, bool) error { return nil },
	}, nil, zerolog.Nop())
	srv := httptest.NewServer(f)
	t.Cleanup(srv.Close)
	t.Cleanup(f.calls.Close)
	f.address = strings.TrimPrefix(srv.URL, "http://")
	f.stream("/v1/events", f.primaryEvent(t), event(t, "7", wire.EventPrimary, f.ofOrders()))
	f.on("GET /v1/maps/orders", wire.MapView{Map: ordersID, Name: "orders"})
	f.on("GET /v1/maps/users", protocol.NoMap("users"))
	return f
}

func (f *fake) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch r.URL.Path {
	case wire.PathClock:
		f.clock.ServeHTTP(w, r)
		return
	case rpc.Path:
		f.calls.ServeHTTP(w, r)
		return
	}
	body, _ := io.ReadAll(r.Body)
	f.mu.Lock()
	f.seen = append(f.seen, strings.TrimSpace(r.Method+" "+r.RequestURI+" "+string(body)))
	h := f.answers[r.Method+" "+r.URL.Path]
	f.mu.Unlock()
	if h == nil {
		web.WriteError(w, problem.Errorf(problem.NotFound, "the fake has no %s %s", r.Method, r.URL.Path))
		return
	}
	h(w, r)
}

func (f *fake) requests() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.seen
}

// on sets the answer to a call: text, a problem, or JSON of anything else.
func (f *fake) on(call string, answer any) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.answers[call] = func(w http.ResponseWriter, _ *http.Request) {
		switch a := answer.(type) {
		case string:
			_, _ = io.WriteString(w, a)
		case *problem.Error:
			web.WriteError(w, a)
		default:
			_ = json.NewEncoder(w).Encode(a)
		}
	}
}

type result struct {
	code        int
	out, errors string
}

func run(t *testing.T, stdin string, args ...string) result {
	t.Helper()
	var out, errs strings.Builder
	code := Process{
		Args: args, Env: func(string) string { return "" },
		Stdin: strings.NewReader(stdin), Stdout: &out, Stderr: &errs,
	}.Run(t.Context())
	return result{code, out.String(), errs.String()}
}

func (f *fake) run(t *testing.T, args ...string) result {
	t.Helper()
	return run(t, "", append([]string{"-monitor", f.address}, args...)...)
}

func TestUsageErrors(t *testing.T) {
	tests := map[string]struct {
		args []string
		want string
	}{
		"nothing":                 {nil, "an action is missing: for example -status; -help lists all"},
		"two actions":             {[]string{"-status", "-get", "k"}, "-get and -status are several actions: use one at a time"},
		"both spellings":          {[]string{"-get-state", "primary", "-get_state", "standby"}, "are several actions"},
		"a switch turned off":     {[]string{"-status=false"}, "an action is missing"},
		"an unknown flag":         {[]string{"-get-stat", "primary"}, "unknown flag -get-stat: did you mean -get-state? (-help lists all)"},
		"a unexpected argument":   {[]string{"-update", "f"}, `unexpected argument "f"`},
		"no operand":              {[]string{"-get-state"}, "-get-state needs a value: primary|standby|NAME"},
		"update without a file":   {[]string{"-update"}, "write -update -file FILE"},
		"a file without update":   {[]string{"-file", "f"}, "-file belongs to -update: write -update -file f"},
		"a file with another":     {[]string{"-status", "-file", "f"}, "-file belongs to -update, and the action is -status"},
		"an empty name":           {[]string{"-get-state", ""}, "-get-state needs the name of a node"},
		"an empty name to kill":   {[]string{"-kill", ""}, "-kill needs the name of a node"},
		"an empty key":            {[]string{"-get", ""}, "-get: the key is empty"},
		"an empty key to delete":  {[]string{"-delete", ""}, "-delete: the key is empty"},
		"put without =":           {[]string{"-put", "name"}, `-put: "name" has no "=": write key=value`},
		"a form":                  {[]string{"-status", "-o", "yaml"}, `-o "yaml" is not known: use json or table`},
		"no time":                 {[]string{"-status", "-timeout", "0s"}, "-timeout 0s is not positive"},
		"a monitor with a scheme": {[]string{"-status", "-monitor", "http://127.0.0.1:8080"}, `-monitor: "http://127.0.0.1:8080" is not of the form host:port`},
		"a monitor without port":  {[]string{"-status", "-monitor", "127.0.0.1:8080,localhost"}, `-monitor: "localhost" is not of the form host:port`},
		"a monitor without host":  {[]string{"-status", "-monitor", ":8080"}, "is not of the form host:port"},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			got := run(t, "", tt.args...)
			require.Equal(t, problem.ExitUsage, got.code)
			require.Empty(t, got.out)
			require.Contains(t, got.errors, "client: ")
			require.Contains(t, got.errors, tt.want)
			require.Equal(t, 1, strings.Count(got.errors, "\n"), "one sentence: %s", got.errors)
		})
	}
}

func TestHelp(t *testing.T) {
	got := run(t, "", "-help")
	require.Equal(t, problem.ExitDone, got.code)
	require.Empty(t, got.errors)
	for _, c := range commands {
		require.Contains(t, got.out, "-"+c.name)
	}
}

// The completion of shells offers what is in the usage.
func TestTheUsageHasAllFlags(t *testing.T) {
	for _, c := range commands {
		for _, name := range append(strings.Fields(c.options), c.name) {
			require.Regexp(t, "[ (]-"+name+"[ ,:]", usage)
		}
	}
}

func TestMonitorsComeFromTheEnvironmentToo(t *testing.T) {
	env := func(name string) string { return map[string]string{envMonitor: "h1:1, h2:2"}[name] }
	in, err := parseArgs([]string{"-status"}, env, io.Discard)
	require.NoError(t, err)
	require.Equal(t, []string{"h1:1", "h2:2"}, in.monitors)

	in, err = parseArgs([]string{"-status", "-monitor", "h3:3"}, env, io.Discard)
	require.NoError(t, err)
	require.Equal(t, []string{"h3:3"}, in.monitors)

	in, err = parseArgs([]string{"-status"}, func(string) string { return "" }, io.Discard)
	require.NoError(t, err)
	require.Equal(t, []string{defaultMonitor}, in.monitors)

	_, err = parseArgs([]string{"-status"}, func(string) string { return "nonsense" }, io.Discard)
	require.ErrorContains(t, err, `UNDERSTUDY_MONITOR: "nonsense" is not of the form host:port`)
}

func TestUpdate(t *testing.T) {
	f := newFake(t)
	file := filepath.Join(t.TempDir(), "changes")
	require.NoError(t, os.WriteFile(file, []byte("# a person\nname=Ada\ncolor=<red>\n"), 0o600))
	got := f.run(t, "-update", "-file", file)
	require.Equal(t, result{problem.ExitDone, "{\n  \"color\": \"<red>\",\n  \"name\": \"Ada\"\n}\n", ""}, got)
	got = run(t, "id=1\n", "-monitor", f.address, "-update", "-file", "-")
	require.Equal(t, result{problem.ExitDone, "{\n  \"color\": \"<red>\",\n  \"id\": \"1\",\n  \"name\": \"Ada\"\n}\n", ""}, got)
}

func TestUpdateSendsNothingOfABadFile(t *testing.T) {
	dir := t.TempDir()
	tests := map[string]struct{ file, want string }{
		"no =":        {"name=Ada\nsurname\n", `line 2: "surname" has no "=": write key=value (nothing was sent)`},
		"a duplicate": {"a=1\na=2\n", `line 2: the key "a" is already on line 1`},
		"empty":       {"# nothing\n", "has no key=value lines"},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			f := newFake(t)
			file := filepath.Join(dir, "changes")
			require.NoError(t, os.WriteFile(file, []byte(tt.file), 0o600))
			got := f.run(t, "-update", "-file", file)
			require.Equal(t, problem.ExitFailed, got.code)
			require.Empty(t, got.out)
			require.Contains(t, got.errors, tt.want)
			require.Contains(t, got.errors, file)
			require.Equal(t, kv.Empty, f.revision(t))
		})
	}
	f := newFake(t)
	got := f.run(t, "-update", "-file", filepath.Join(dir, "missing"))
	require.Equal(t, problem.ExitFailed, got.code)
	require.Contains(t, got.errors, "no such file")
	require.Equal(t, kv.Empty, f.revision(t))
}

// revision returns that of the fake's map.
func (f *fake) revision(t *testing.T) kv.Revision {
	t.Helper()
	res, err := f.data.Range(t.Context(), &kv.RangeRequest{End: kv.NoEnd})
	require.NoError(t, err)
	return res.Revision
}

func TestRefusalsHaveTheirExitCodes(t *testing.T) {
	for code, want := range map[problem.Code]int{
		problem.NotUpdatable:   problem.ExitRefused,
		problem.OutcomeUnknown: problem.ExitUnavailable,
		problem.NoPrimary:      problem.ExitUnavailable,
		problem.TooLarge:       problem.ExitFailed,
	} {
		f := newFake(t)
		f.data.Fail = func(*kv.Txn) error { return problem.Errorf(code, "the reason why") }
		got := f.run(t, "-timeout", "500ms", "-put", "name=Ada")
		require.Equal(t, want, got.code, code)
		require.Empty(t, got.out)
		require.Contains(t, got.errors, "the reason why")
	}
}

func TestAnUnreachableMonitor(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, ln.Close())
	got := run(t, "", "-monitor", ln.Addr().String(), "-timeout", "400ms", "-status")
	require.Equal(t, problem.ExitUnavailable, got.code)
	require.Equal(t, "client: no monitor answered at "+ln.Addr().String()+": connect: connection refused: is one running? start one with go run ./deploy/local, or name another with -monitor\n", got.errors)
}

func TestOneKey(t *testing.T) {
	f := newFake(t)
	missing := result{problem.ExitFailed, "", "client: there is no key \"other\"\n"}
	require.Equal(t, result{problem.ExitDone, "set \"a/b\" at revision 2, copies: 2\n", ""}, f.run(t, "-put", "a/b=x=y"))
	require.Equal(t, result{problem.ExitDone, "x=y\n", ""}, f.run(t, "-get", "a/b"))
	require.JSONEq(t, `{"key":"a/b","value":"x=y","etag":"\"2\""}`, f.run(t, "-get", "a/b", "-o", "json").out)
	require.JSONEq(t, `{"key":"false","revision":"3","copies":2}`, f.run(t, "-put", "false=", "-o", "json").out)
	f.write(t, kv.Op{Kind: kv.OpPut, Key: "false", Value: "\xff\x00"})
	require.Equal(t, result{problem.ExitDone, "\xff\x00\n", ""}, f.run(t, "-get", "false"), "a key may be called false")
	require.JSONEq(t, `{"key":"false","base64":"/wA=","etag":"\"4\""}`, f.run(t, "-get", "false", "-o", "json").out)
	require.Equal(t, result{problem.ExitDone, "deleted \"a/b\" at revision 5, copies: 2\n", ""}, f.run(t, "-delete", "a/b"))
	require.Equal(t, missing, f.run(t, "-get", "other"))
	require.Equal(t, missing, f.run(t, "-delete", "other"))
}

// A write whose outcome is not known names the key to ask again with, and the same command
// takes it.
func TestAWriteIsRepeatedWithItsKey(t *testing.T) {
	f := newFake(t)
	put := []string{"-put", "a=1", "-idempotency-key", "mine"}
	require.Contains(t, f.run(t, put...).out, "at revision 2")
	require.Contains(t, f.run(t, put...).out, "at revision 2")
	f.data.Fail = func(*kv.Txn) error { return problem.Errorf(problem.OutcomeUnknown, "cut") }
	got := f.run(t, "-put", "b=1", "-timeout", "100ms")
	require.Equal(t, problem.ExitUnavailable, got.code)
	require.Regexp(t, `to find out, repeat the command with -idempotency-key us1\.\S+`, got.errors)
	require.Contains(t, f.run(t, "-status", "-idempotency-key", "x").errors, "-idempotency-key belongs to -put and -delete and -update")
}

func TestStatusAndHistory(t *testing.T) {
	f := newFake(t)
	f.on("GET /v1/cluster", wire.Cluster{Cluster: "c1", Leader: "m1"})
	f.on("GET /v1/history", wire.History{Cluster: "c1", Events: []registry.HistoryEvent{{Kind: "founded", Detail: "cluster c1 founded"}}})
	require.Contains(t, f.run(t, "-status").out, "cluster c1, led by m1")
	require.Contains(t, f.run(t, "-history").out, "cluster c1 founded")

	var c wire.Cluster
	require.NoError(t, json.Unmarshal([]byte(f.run(t, "-status", "-o", "json").out), &c))
	require.Equal(t, "c1", c.Cluster)
	var h wire.History
	require.NoError(t, json.Unmarshal([]byte(f.run(t, "-history", "-o", "json").out), &h))
	require.Equal(t, "founded", h.Events[0].Kind)
}

func TestKill(t *testing.T) {
	f := newFake(t)
	f.on("POST /v1/nodes/app2/kill", wire.Killed{Node: "app2"})
	require.Equal(t, result{problem.ExitDone, "killed app2\n", ""}, f.run(t, "-kill", "app2"))
	f.on("POST /v1/nodes/app1/kill", problem.Errorf(problem.Forbidden, "app1 runs without -allow-kill"))
	require.Equal(t, result{problem.ExitRefused, "", "client: app1 runs without -allow-kill\n"}, f.run(t, "-kill", "app1"))
}

func cluster(g wire.MapView) wire.Cluster {
	return wire.Cluster{Leader: "m1", Maps: []wire.MapView{g}}
}

// killed makes the fake change to the given view when its primary is killed.
func (f *fake) killed(before, after wire.MapView) {
	f.on("GET /v1/cluster", cluster(before))
	f.mu.Lock()
	defer f.mu.Unlock()
	f.answers["POST /v1/nodes/"+before.Primary+"/kill"] = func(w http.ResponseWriter, _ *http.Request) {
		f.on("GET /v1/cluster", cluster(after))
		_ = json.NewEncoder(w).Encode(wire.Killed{Node: before.Primary})
	}
}

func TestKillPrimary(t *testing.T) {
	f := newFake(t)
	f.killed(wire.MapView{Name: "default", Epoch: 3, Primary: "app1", Serving: true}, wire.MapView{Name: "default", Epoch: 4, Primary: "app2", Serving: true})
	f.on("GET /v1/history", wire.History{Events: []registry.HistoryEvent{
		{Epoch: 3, TimelineMS: map[string]float64{"serving": 11}},
		{Epoch: 4, TimelineMS: map[string]float64{"serving": 96.5, "first_answer": 120}},
		{Epoch: 4, Map: 1, TimelineMS: map[string]float64{"serving": 22}},
		{Epoch: 4},
	}})
	got := f.run(t, "-kill-primary")
	require.Equal(t, problem.ExitDone, got.code, got.errors)
	require.Equal(t, "killed app1\napp2 took over in epoch 4 after 97 ms\n", got.out)
	require.Empty(t, got.errors)
}

func TestKillPrimaryNamesNoDurationThatTheHistoryLacks(t *testing.T) {
	f := newFake(t)
	f.killed(wire.MapView{Name: "default", Epoch: 3, Primary: "app1", Serving: true}, wire.MapView{Name: "default", Epoch: 4, Primary: "app2", Serving: true})
	f.on("GET /v1/history", wire.History{})
	got := f.run(t, "-kill-primary", "-timeout", "1s")
	require.Equal(t, problem.ExitDone, got.code, got.errors)
	require.Equal(t, "killed app1\napp2 took over in epoch 4\n", got.out)
}

func TestKillPrimaryWaitsUntilTheNextServes(t *testing.T) {
	f := newFake(t)
	f.killed(wire.MapView{Name: "default", Epoch: 3, Primary: "app1", Serving: true}, wire.MapView{Name: "default", Epoch: 4, Primary: "app2"})
	got := f.run(t, "-kill-primary", "-timeout", "100ms")
	require.Equal(t, problem.ExitUnavailable, got.code)
	require.Equal(t, "killed app1\n", got.out)
	require.Contains(t, got.errors, "no failover within 100ms: see client -status")
}

func TestKillPrimaryTellsWhyNobodyTakesOver(t *testing.T) {
	f := newFake(t)
	f.killed(
		wire.MapView{Name: "default", Epoch: 3, Primary: "app1", Serving: true},
		wire.MapView{Name: "default", Epoch: 3, Primary: "app1", Failover: wire.FailoverView{Reason: "app1 held the only copy: start it again"}},
	)
	got := f.run(t, "-kill-primary", "-timeout", "100ms")
	require.Equal(t, problem.ExitRefused, got.code)
	require.Equal(t, "killed app1\n", got.out)
	require.Equal(t, "client: no failover is possible now: app1 held the only copy: start it again\n"+
		"client: no failover within 100ms: app1 held the only copy: start it again\n", got.errors)
}

func TestKillPrimaryWithoutOne(t *testing.T) {
	f := newFake(t)
	f.on("GET /v1/cluster", wire.Cluster{Leader: "m1"})
	require.Equal(t, result{problem.ExitFailed, "", "client: " + errNoMap.Error() + "\n"}, f.run(t, "-kill-primary"))
	f.on("GET /v1/cluster", cluster(wire.MapView{Name: "default", Failover: wire.FailoverView{Reason: "no node has joined"}}))
	require.Equal(t, result{problem.ExitUnavailable, "", "client: map default has no primary to kill: no node has joined\n"}, f.run(t, "-kill-primary"))
	f.on("GET /v1/cluster", wire.Cluster{Maps: []wire.MapView{{Primary: "app1", Epoch: 3}}})
	leaderless := f.run(t, "-kill-primary")
	require.Equal(t, problem.ExitUnavailable, leaderless.code)
	require.Contains(t, leaderless.errors, "no leader")
	require.NotContains(t, strings.Join(f.requests(), "\n"), "POST")
}

func TestInterruption(t *testing.T) {
	f := newFake(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	var out, errs strings.Builder
	code := Process{Args: []string{"-monitor", f.address, "-status"}, Env: func(string) string { return "" }, Stdout: &out, Stderr: &errs}.Run(ctx)
	require.NotZero(t, code)
	require.Equal(t, "client: interrupted: context canceled\n", errs.String())
}
