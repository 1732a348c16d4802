package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/requeststats"
	"understudy.example/pkg/transport/wire"
)

// TestRunCluster_PrintsFailover kills the primary of a real cluster. Each event must be printed once, even with several
// monitors.
func TestRunCluster_PrintsFailover(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)
	binaries, err := cluster.Build(t.Context())
	require.NoError(t, err)
	for _, monitors := range []int{1, 3} {
		t.Run(fmt.Sprint(monitors, " monitors"), func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithCancel(t.Context())
			var out buffer
			done := make(chan error, 1)
			opts := testOptions(t)
			opts.Binaries, opts.Monitors, opts.RespawnDelay = binaries, monitors, 500*time.Millisecond
			go func() { done <- runCluster(ctx, settings{}, opts, &out) }()
			await := func(pattern string) {
				t.Helper()
				require.Eventually(t, func() bool { return regexp.MustCompile(pattern).MatchString(out.String()) }, 20*time.Second, 20*time.Millisecond,
					"%s", &out)
			}
			await(` is the primary; in sync: app1, app2\n`)
			oldPrimary := regexp.MustCompile(`(app\d) is the primary; in sync: app1, app2\n`).FindStringSubmatch(out.String())[1]
			next := map[string]string{"app1": "app2", "app2": "app1"}[oldPrimary]
			monitor := regexp.MustCompile(`-monitor (\S+)`).FindStringSubmatch(out.String())[1]
			output, err := exec.CommandContext(ctx, binaries.Client, "-monitor", monitor, "-kill-primary").CombinedOutput()
			require.NoError(t, err, "%s", output)
			lost := oldPrimary + ": heartbeat connection lost, retrying "
			await(`(?s) ` + lost + `1/3 .* ` + lost + `2/3 .* ` + lost + `3/3 .* failover complete: ` + next + ` took over from ` + oldPrimary + `\n`)
			await(`(?s) ` + oldPrimary + `: process restarted\n.* ` + next + ` is the primary; in sync: app1, app2\n`)
			await(`(?s)failover complete.* [\d,]+ requests, 0 failed, longest [\d,]+ ms\n`)
			waitLine := regexp.MustCompile(`: no measured request took longer than [\d,]+ ms\n`).Find(output)
			require.NotNil(t, waitLine, "%s", output)
			await(" failover" + string(waitLine)) // The client and the launcher report the same wait time.
			require.NotContains(t, out.String(), "request failed")
			var forwarded uint64
			for _, n := range clusterStatus(t, binaries, monitor).Nodes {
				forwarded += n.RequestPaths.Monitor
			}
			require.NotZero(t, forwarded, "the background clients use a monitor")
			require.Equal(t, 1, strings.Count(out.String(), "failover complete"), "%s", &out)
			require.Equal(t, 1, strings.Count(out.String(), lost+"3/3"), "%s", &out)
			cancel()
			require.NoError(t, <-done)
		})
	}
}

// TestRunCluster_ReusesDirectoryOnNewPorts starts a cluster twice in the same directory, on different ports.
func TestRunCluster_ReusesDirectoryOnNewPorts(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)
	binaries, err := cluster.Build(t.Context())
	require.NoError(t, err)
	for _, monitors := range []int{1, 3} {
		t.Run(fmt.Sprint("monitors ", monitors), func(t *testing.T) {
			t.Parallel()
			opts := testOptions(t)
			opts.Binaries, opts.ConfirmMoves, opts.Monitors = binaries, true, monitors

			const inSync = `app\d is the primary; in sync: app1, app2\n`
			requireCommand(t, opts, `\d  `+inSync, []string{"put", "name", "Grace"})

			// If the nodes return at different times, the maps can get different primaries, and then have a line each.
			requireCommand(t, opts, `(\d  `+inSync+`|(\S+  map \w+: `+inSync+`){2})`, []string{"get", "name"})
		})
	}
}

func clusterStatus(t *testing.T, binaries cluster.Binaries, monitor string) (status wire.Cluster) {
	t.Helper()
	output, err := exec.CommandContext(t.Context(), binaries.Client, "-monitor", monitor, "status", "-o", "json").Output()
	require.NoError(t, json.Unmarshal(output, &status), "%v", err) // the command also fails if it finds a problem
	return status
}

// requireCommand starts a cluster, checks that it is ready when it says so, runs a client command, and stops the cluster.
// The regular expression state must match the first state that it prints.
func requireCommand(t *testing.T, opts cluster.Options, state string, action []string) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var out buffer
	done := make(chan error, 1)
	go func() { done <- runCluster(ctx, settings{}, opts, &out) }()
	require.Eventually(t, func() bool { return strings.Contains(out.String(), "try, from another terminal") },
		20*time.Second, 20*time.Millisecond, "%s", &out)
	monitor := regexp.MustCompile(`-monitor (\S+)`).FindStringSubmatch(out.String())[1]
	require.Regexp(t, state+"  try, ", out.String())
	require.Len(t, clusterStatus(t, opts.Binaries, monitor).Maps, 2)

	output, err := exec.CommandContext(ctx, opts.Binaries.Client, append([]string{"-monitor", monitor}, action...)...).CombinedOutput()
	require.NoError(t, err, "%s", output)
	if action[0] == "get" {
		require.Equal(t, "Grace\n", string(output))
	}
	cancel()
	require.NoError(t, <-done)
}

func TestPrinter_PrintsOnlyLeaderEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out buffer
		p := &printer{w: &out}
		setLeader := func(monitor, isLeader string) {
			p.monitorLine(monitor, []byte(`{"component":"registry","is_leader":`+isLeader+`,"message":"registry leadership changed"}`))
		}
		retry := func(monitor string) {
			p.monitorLine(monitor,
				[]byte(`{"time":"2026-01-02T03:04:05.678Z","component":"coordinator","subject":"`+monitor+
					`'s","retry":"1/3","detail":"why","message":"retrying"}`))
		}
		retry("m1")
		setLeader("m1", "true")
		retry("m1")
		retry("m2")
		setLeader("m2", "true")
		setLeader("m1", "false") // m1 notices late
		retry("m1")
		retry("m2")
		setLeader("m2", "false")
		retry("m2")
		for _, line := range []string{
			`{"component":"coordinator","message":"rule applies","detail":"steady"}`, `{"component":"registry","subject":7}`, "panic: no JSON",
		} {
			setLeader("m1", "true")
			p.monitorLine("m1", []byte(line))
		}
		synctest.Sleep(mergeWindow)
		require.Equal(t, "03:04:05.678  m1's: retrying 1/3 (why)\n03:04:05.678  m2's: retrying 1/3 (why)\n", out.String())
	})
}

func TestPrinter_FormatsEvents(t *testing.T) {
	for want, lines := range map[string][]string{
		"failover complete: b took over from a":             {`{"from":"a","to":"b","map":"default","serving_ms":82.6,"message":"failover complete"}`},
		"map orders: failover complete: b took over from a": {`{"from":"a","to":"b","map":"orders","serving_ms":82.6,"message":"failover complete"}`},
		"2 maps: failover complete: b took over from a": {
			`{"from":"a","to":"b","map":"default","serving_ms":82.6,"message":"failover complete"}`,
			`{"from":"a","to":"b","map":"orders","serving_ms":20,"message":"failover complete"}`,
		},
		"failover complete: a is the primary again": {`{"from":"a","to":"a","serving_ms":82.6,"message":"failover complete"}`},
		"a: node is back (after 2s)":                {`{"subject":"a","detail":"after 2s","message":"node is back"}`},
		"a: retrying 1/3":                           {`{"subject":"a","retry":"1/3","message":"retrying"}`},
		"2 maps: a: primary down":                   {`{"subject":"a","message":"primary down"}`, `{"subject":"a","map":"orders","message":"primary down"}`},
	} {
		synctest.Test(t, func(t *testing.T) {
			var out buffer
			p := &printer{w: &out}
			for _, line := range lines {
				_, err := p.Write([]byte(line))
				require.NoError(t, err)
				time.Sleep(mergeWindow / 4)
			}
			synctest.Sleep(mergeWindow)
			require.Regexp(t, `^\S+  `+regexp.QuoteMeta(want)+"\n$", out.String())
		})
	}
}

func TestPrinter_ShowsProxyMapOnlyInLargerClusters(t *testing.T) {
	for _, tc := range []struct {
		nodes, maps int
		want        string
	}{
		{2, 2, "a: primary down"},
		{3, 2, "2 maps: a: primary down"},
		{2, 3, "2 maps: a: primary down"},
	} {
		synctest.Test(t, func(t *testing.T) {
			var out buffer
			p := &printer{w: &out}
			p.selectEvents(wire.Cluster{Nodes: make([]wire.NodeStatus, tc.nodes), Maps: make([]wire.MapStatus, tc.maps)})

			for _, name := range []string{protocol.DefaultMapName, proxyMap} {
				fmt.Fprintf(p, `{"subject":"a","map":%q,"message":"primary down"}`, name)
			}
			synctest.Sleep(mergeWindow)

			require.Regexp(t, `^\S+  `+tc.want+"\n$", out.String())
		})
	}
}

func TestPrinter_PrintsSuggestionsOnce(t *testing.T) {
	var out buffer
	p := &printer{w: &out, suggestions: "try\n"}
	for i := range 30 {
		p.printState(fmt.Sprint(i))
	}
	require.Equal(t, 1, strings.Count(out.String(), "try\n"))
}

func TestPrinter_PrintsRequestsAfterStateChangeOrFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out buffer
		p := &printer{w: &out}
		poll := func(c requeststats.Count) {
			for range 3 * requestsDelay / pollInterval {
				p.printRequests(&requeststats.Summary{Count: c, Headline: c.Text()})
				time.Sleep(pollInterval)
			}
		}
		p.printState("first")
		poll(requeststats.Count{})
		p.printRequests(nil)
		poll(requeststats.Count{Requests: 5})
		poll(requeststats.Count{Requests: 6})
		poll(requeststats.Count{Requests: 7, Failed: 1})
		poll(requeststats.Count{Requests: 8, Failed: 1})
		p.printState("second")
		poll(requeststats.Count{Requests: 9, Failed: 1})
		require.Regexp(t, `^.* first\n.* 5 requests, 0 failed.*\n.* 7 requests, 1 failed.*\n.* second\n.* 9 requests.*\n$`, out.String())
	})
}

func TestPrinter_ShowsRequestsInStatusLine(t *testing.T) {
	var out buffer
	terminal := &footer{w: &out}
	p := &printer{w: terminal}
	fmt.Fprintln(terminal, "before")
	for _, line := range []string{"one", "one", "two"} {
		p.printRequests(&requeststats.Summary{Requests: 1, Headline: line})
	}
	fmt.Fprintln(terminal, "event")
	p.printRequests(nil)
	fmt.Fprintln(terminal, "after")
	require.Equal(t, "before\n"+eraseLine+"one"+eraseLine+"two"+eraseLine+"event\ntwo"+eraseLine+"after\n", out.String())
}

func TestDescribeCluster_States(t *testing.T) {
	status := func(change func(m *wire.MapStatus)) wire.Cluster {
		v := wire.Cluster{Leader: "m1", Maps: []wire.MapStatus{{
			Primary: "app1", Serving: true, InSync: []string{"app1", "app2"},
			Failover: wire.FailoverStatus{Reason: protocol.Reason{Code: protocol.ReasonOther, Summary: "why"}},
		}}}
		v.Settings.ReplicationFactor = 2
		change(&v.Maps[0])
		return v
	}
	for want, v := range map[string]wire.Cluster{
		"app1 is the primary; in sync: app1, app2":                                status(func(m *wire.MapStatus) { m.Failover.Possible = true }),
		"app1 is the primary; in sync: app1, app2; failover is not possible: why": status(func(*wire.MapStatus) {}),
		"app1 is the primary; in sync: app1; replication factor is 2":             status(func(m *wire.MapStatus) { m.InSync = m.InSync[:1] }),
		"app1 is the primary but is not serving: why":                             status(func(m *wire.MapStatus) { m.Serving = false }),
		"no primary: why": status(func(m *wire.MapStatus) { m.Primary = "" }),
	} {
		require.Equal(t, want, describeCluster(v, nil))
	}
	several := status(func(m *wire.MapStatus) { m.Name, m.Failover.Possible = "default", true })
	for _, name := range []string{"orders", "users"} {
		m := several.Maps[0]
		m.Name = name
		several.Maps = append(several.Maps, m)
	}
	require.Equal(t, "app1 is the primary; in sync: app1, app2", describeCluster(several, nil))
	several.Maps[1].Primary = "app2"
	require.Equal(t, "2 maps: app1 is the primary; in sync: app1, app2\nmap orders: app2 is the primary; in sync: app1, app2", describeCluster(several, nil))
	require.Equal(t, "no node has joined", describeCluster(wire.Cluster{Leader: "m1"}, nil))
	require.Equal(t, "no leader: failover is unavailable until a quorum of monitors is running", describeCluster(wire.Cluster{}, nil))
	require.Equal(t, "no monitor is reachable: failover is unavailable", describeCluster(wire.Cluster{}, errors.New("refused")))
}

func TestPrinter_ExplainsDataAndRequests(t *testing.T) {
	ready := func(s settings) string {
		var out buffer
		(&printer{w: &out}).printReady(s, time.Second)
		return out.String()
	}

	require.Regexp(t, `deletes its data; .* -dir .*\n.* built-in clients`, ready(settings{}))
	require.Equal(t, "\nready after 1.0 s\nCtrl-C stops the cluster; its data stays in demo\n\n", ready(settings{dir: "demo", quiet: true}))
}
