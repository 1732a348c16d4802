package main

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/deploy/test/bench/internal/load"
	"understudy.example/deploy/test/bench/internal/trials"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

func TestRun_RejectsInvalidFlags(t *testing.T) {
	for want, args := range map[string][]string{
		"specify a subcommand: load, failover, resync":                                           nil,
		`"speed" is invalid: must be load, failover, resync`:                                     {"speed"},
		"unknown flag --client: did you mean --clients?":                                         {"load", "-client", "1"},
		`-o "xml" is invalid: must be table or json`:                                             {"load", "-o", "xml"},
		"-nodes 0 is out of range: 1 to 9":                                                       {"load", "-nodes", "0"},
		`-through: "relay" is not one of: direct, monitor, library`:                              {"load", "-through", "direct,relay"},
		"-ops limit requires -through proxy-redis":                                               {"load", "-ops", "limit"},
		"-through proxy-redis has no idempotency keys":                                           {"load", "-through", "proxy-redis", "-ops", "key-write"},
		"a proxy applies only to a cluster that bench starts":                                    {"load", "-through", "proxy", "-monitor", "m:1"},
		`-ops: "scan" is not one of: read, stale-read, write`:                                    {"load", "-ops", "scan"},
		`-clients: "0" is not a whole number from 1 to 10000`:                                    {"load", "-clients", "1,0"},
		`-rates: "read" is not of the form write=100`:                                            {"load", "-rates", "write=100,read"},
		`-rates: "scan=5" is not of the form write=100`:                                          {"load", "-rates", "scan=5"},
		`-rates: "read=0" is not of the form write=100`:                                          {"load", "-rates", "read=0"},
		"-ops cannot be used with -rates":                                                        {"load", "-rates", "read=5", "-ops", "read"},
		`-reads: "all" is not one of: primary, spread`:                                           {"load", "-reads", "all"},
		"-reads applies only to a cluster that bench starts":                                     {"load", "-reads", "spread", "-monitor", "127.0.0.1:1"},
		"-keys and -rounds at least 1":                                                           {"load", "-rounds", "0"},
		`-against: "paper" is not one of: redis, redis-default, etcd, etcd-http, or a directory`: {"load", "-against", "paper"},
		"-against etcd-http supports only -ops read,write":                                       {"load", "-against", "etcd-http", "-ops", "stale-read"},
		"-plot cannot be used with -rates":                                                       {"load", "-rates", "read=5", "-plot", "a.svg"},
		"-for must be positive":                                                                  {"load", "-for", "0s"},
		`-kinds: "fire" is not one of: kill, stop, cut, term, switchover`:                        {"failover", "-kinds", "kill,fire"},
		`-ways: "direct" is not one of: monitor, standby, library, proxy`:                        {"failover", "-ways", "direct"},
		`-against: "paper" is not one of: redis, etcd, etcd-fast`:                                {"failover", "-against", "paper"},
		"-trials and -writers must be at least 1":                                                {"failover", "-trials", "0"},
		"no duration may be negative":                                                            {"failover", "-down", "-1s"},
		"-nodes must be at least 2":                                                              {"failover", "-nodes", "1"},
		"-nodes needs a value: an integer":                                                       {"failover", "-nodes"},
		"-copies 4 is out of range: 2 to -nodes (3)":                                             {"maps", "-copies", "4"},
		"-maps 1001 is out of range: 1 to 1000":                                                  {"maps", "-maps", "1001"},
	} {
		err := run(t.Context(), args, io.Discard, io.Discard)
		require.ErrorIs(t, err, errUsage, want)
		require.ErrorContains(t, err, want)
	}
}

func TestRun_PrintsHelp(t *testing.T) {
	var out strings.Builder
	require.NoError(t, run(t.Context(), []string{"-help"}, &out, io.Discard))
	require.Contains(t, out.String(), "bench failover")
	for _, name := range []string{"load", "failover", "resync"} {
		out.Reset()
		require.ErrorIs(t, run(t.Context(), []string{name, "-help"}, &out, io.Discard), pflag.ErrHelp)
		require.Contains(t, out.String(), "-nodes")
	}
}

// startFakeMonitor starts a fake monitor that also acts as the primary, and returns its address.
func startFakeMonitor(t *testing.T) string {
	t.Helper()
	mux := http.NewServeMux()
	srv := httptest.NewServer(mux)
	t.Cleanup(srv.Close)
	address := strings.TrimPrefix(srv.URL, "http://")
	mux.HandleFunc("/v1/kv/", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("/v1/status", func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(wire.Cluster{
			Maps:  []wire.MapStatus{{Primary: "app1", Serving: true}},
			Nodes: []wire.NodeStatus{{Name: "app1", Address: address}},
		})
	})
	return address
}

func TestLoad_UsesRunningCluster(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	args := []string{"load", "-monitor", startFakeMonitor(t), "-clients", "1,2", "-for", "500ms", "-warm-up", "1ms", "-keys", "5", "-through", "direct,monitor"}
	var out, progress strings.Builder
	require.NoError(t, run(t.Context(), args, &out, &progress))
	require.Len(t, strings.Split(strings.TrimSpace(out.String()), "\n"), 9)
	require.Contains(t, progress.String(), "write monitor, 2 clients: ")

	out.Reset()
	require.NoError(t, run(t.Context(), append(args, "-o", "json", "-through", "direct", "-clients", "1"), &out, io.Discard))
	var cells []load.Cell
	require.NoError(t, json.Unmarshal([]byte(out.String()), &cells))
	require.Len(t, cells, 2)
	require.Equal(t, "direct", cells[0].Path)
	require.Equal(t, "read", cells[0].Op)
}

func TestRates_UseRunningCluster(t *testing.T) {
	args := []string{"load", "-monitor", startFakeMonitor(t), "-rates", "write=50,read=100", "-for", "200ms", "-warm-up", "1ms", "-keys", "5"}
	var out strings.Builder
	require.NoError(t, run(t.Context(), args, &out, io.Discard))
	require.Contains(t, out.String(), "uneven")
	out.Reset()
	require.NoError(t, run(t.Context(), append(args, "-o", "json"), &out, io.Discard))
	var flows []rateResult
	require.NoError(t, json.Unmarshal([]byte(out.String()), &flows))
	require.Len(t, flows, 2)
	require.Equal(t, 20, flows[1].Requests)
}

// A failed request fails the benchmark, and nodes that served no requests are still listed.
func TestRates_FailOnRequestError(t *testing.T) {
	mux := http.NewServeMux()
	srv := httptest.NewServer(mux)
	defer srv.Close()
	mux.HandleFunc("PUT /v1/kv/", func(http.ResponseWriter, *http.Request) {})
	turn := 0
	mux.HandleFunc("GET /v1/kv/", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set(wire.HeaderNode, "app1")
		turn++
		if turn == 3 {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	status := wire.Cluster{Maps: []wire.MapStatus{{InSync: []string{"app1", "app2"}}}}
	status.Settings.Reads = protocol.ReadsSpread
	s, err := parseLoad([]string{"-monitor", "x", "-rates", "read=10", "-for", "500ms", "-warm-up", "1ms", "-keys", "1"}, io.Discard)
	require.NoError(t, err)
	s.Targets = []load.Target{{Open: func() call.Caller {
		return call.NewHTTP(call.FixedTarget(strings.TrimPrefix(srv.URL, "http://")), time.Second)
	}}}
	var out strings.Builder
	require.ErrorIs(t, measureRates(t.Context(), s, status, &out), errFailedRequests)
	require.Contains(t, out.String(), "read: served by app1 4 app2 0\n")
	require.Contains(t, out.String(), "read: a failure after ")
	require.Contains(t, out.String(), "100.00 %")
}

func TestPrimary_RequiresServingNodeWithAddress(t *testing.T) {
	status := wire.Cluster{Maps: []wire.MapStatus{{Primary: "app1"}}}
	_, _, err := primary(wire.Cluster{})
	require.ErrorContains(t, err, "no primary is serving")
	_, _, err = primary(status)
	require.ErrorContains(t, err, "no primary is serving")
	require.ErrorContains(t, err, `epoch 0 of "app1", in sync [], failover possible: false`)
	status.Maps[0].Serving = true
	_, _, err = primary(status)
	require.ErrorContains(t, err, "the monitor reports no address for primary app1")
	status.Nodes = []wire.NodeStatus{{Name: "app1", Address: "a:1"}}
	name, address, err := primary(status)
	require.NoError(t, err)
	require.Equal(t, []string{"app1", "a:1"}, []string{name, address})
}

func sampleRows() []trials.Row {
	row := trials.Row{Kind: "kill", Path: "monitor", Trials: []trials.Trial{{
		Victim: "app1", Successor: "app2", WritePause: 80, Pauses: []float64{80}, Codes: map[string]int{},
		Examples: []string{}, Lost: []string{"key 3 is gone"}, Duplicated: []string{}, Stale: []string{},
	}}}
	row.Summarize()
	return []trials.Row{row}
}

func TestShow_PrintsFailoverResults(t *testing.T) {
	var out strings.Builder
	require.NoError(t, show(&out, sampleRows(), "table"))
	require.Contains(t, out.String(), "  trial 1: key 3 is gone\n")
	out.Reset()
	require.NoError(t, show(&out, sampleRows(), "json"))
	var decoded []trials.Row
	require.NoError(t, json.Unmarshal([]byte(out.String()), &decoded))
	require.Equal(t, sampleRows(), decoded)
	out.Reset()
	require.NoError(t, show(&out, nil, "json"))
	require.Equal(t, "[]\n", out.String())
	out.Reset()
	require.NoError(t, show(&out, nil, "table"))
	require.Empty(t, out.String())
}

func TestPlans_CombineKindsAndPaths(t *testing.T) {
	s, err := parseFailover([]string{"-kinds", "kill,cut", "-ways", "monitor,library", "-against", "etcd"}, io.Discard)
	require.NoError(t, err)
	var all []string
	for _, p := range s.plans() {
		all = append(all, p.Kind.Name+" "+p.path)
		require.Equal(t, p.path == "etcd", p.isRival)
	}
	require.Equal(t, []string{"kill monitor", "kill library", "kill etcd", "cut monitor", "cut library"}, all)
	s, err = parseFailover([]string{"-ways", "none", "-against", "redis", "-kinds", "switchover"}, io.Discard)
	require.NoError(t, err)
	require.Empty(t, s.plans(), "other stores support only signal-based faults")
}

func TestFailover_SkipsUninstalledStores(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	var out, progress strings.Builder
	require.NoError(t, run(t.Context(), []string{"failover", "-ways", "none", "-kinds", "kill", "-against", "redis,etcd"}, &out, &progress))
	require.Empty(t, out.String())
	require.Equal(t, "kill, redis: skipped: redis-server is not installed: on Debian it is in the package redis-server\n"+
		"kill, etcd: skipped: etcd is not installed: on Debian it is in the package etcd-server\n", progress.String())
}

func TestLinks_PartitionBothDirections(t *testing.T) {
	l := newLinks(t.Context())
	defer l.close()
	echo := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer echo.Close()
	to := strings.TrimPrefix(echo.URL, "http://")
	addresses := map[linkID]string{}
	for _, s := range []linkID{{"", "app1"}, {"app1", "m1"}, {"", "app2"}, {"app2", "m1"}} {
		address, err := l.route(s.from, s.to, to)
		require.NoError(t, err)
		addresses[s] = address
	}
	isReachable := func(s linkID) bool {
		c := call.NewHTTP(call.FixedTarget(addresses[s]), 100*time.Millisecond)
		defer c.Close()
		return c.Call(t.Context(), call.Request{Method: http.MethodGet, Key: "k"}).Success()
	}
	subject := subject{links: l}
	require.NoError(t, subject.Partition("app1"))
	require.False(t, isReachable(linkID{"", "app1"}))
	require.False(t, isReachable(linkID{"app1", "m1"}))
	require.True(t, isReachable(linkID{"", "app2"}))
	require.True(t, isReachable(linkID{"app2", "m1"}))
	require.NoError(t, subject.Heal("app1"))
	require.True(t, isReachable(linkID{"", "app1"}))
	require.ErrorContains(t, subject.Partition("app3"), `there is no link to a node "app3"`)
	subject.links = nil
	require.ErrorContains(t, subject.Partition("app1"), "without links")
	subject.links.close()
}

func TestFailover_RealCluster(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)
	t.Parallel()
	args := []string{
		"failover", "-kinds", "switchover", "-ways", "library", "-trials", "1", "-writers", "4", "-readers", "2",
		"-settle", "50ms", "-after", "10ms", "-o", "json",
	}
	var out, progress strings.Builder
	require.NoError(t, run(t.Context(), args, &out, &progress), progress.String())
	var rows []trials.Row
	require.NoError(t, json.Unmarshal([]byte(out.String()), &rows))
	require.Len(t, rows, 1)
	require.Len(t, rows[0].Trials, 1)
	one, sum := rows[0].Trials[0], rows[0].Summary
	require.NotEqual(t, one.Victim, one.Successor)
	require.Zero(t, sum.Failed, one.Examples)
	require.False(t, sum.HasViolations(), one)
	require.Positive(t, one.Replays)
	require.Contains(t, progress.String(), "switchover, library, trial 1: ")
}
