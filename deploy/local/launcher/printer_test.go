package main

import (
	"context"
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
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/tally"
	"understudy.example/pkg/transport/wire"
)

// TestTheStoryOfAFailover kills the primary of real processes. With several monitors
// each event is printed once.
func TestTheStoryOfAFailover(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)
	binaries, err := cluster.Build(t.Context())
	require.NoError(t, err)
	for _, monitors := range []int{1, 3} {
		t.Run(fmt.Sprint(monitors, " monitors"), func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithCancel(t.Context())
			var out buffer
			ended := make(chan error, 1)
			opts := options(t)
			opts.Binaries, opts.Monitors, opts.Respawn = binaries, monitors, 500*time.Millisecond
			go func() { ended <- runCluster(ctx, settings{}, opts, &out) }()
			await := func(pattern string) {
				t.Helper()
				require.Eventually(t, func() bool { return regexp.MustCompile(pattern).MatchString(out.String()) }, 20*time.Second, 20*time.Millisecond,
					"%s", &out)
			}
			await(` is the primary; in sync: app1, app2\n`)
			was := regexp.MustCompile(`(app\d) is the primary; in sync: app1, app2\n`).FindStringSubmatch(out.String())[1]
			next := map[string]string{"app1": "app2", "app2": "app1"}[was]
			monitor := regexp.MustCompile(`-monitor (\S+)`).FindStringSubmatch(out.String())[1]
			said, err := exec.CommandContext(ctx, binaries.Client, "-monitor", monitor, "-kill-primary").CombinedOutput()
			require.NoError(t, err, "%s", said)
			lost := was + ": heartbeat connection lost, retrying "
			await(`(?s) ` + lost + `1/3 .* ` + lost + `2/3 .* ` + lost + `3/3 .* failover complete: ` + next + ` took over from ` + was + `\n` +
				`.* ` + was + `: process started again\n.* ` + next + ` is the primary; in sync: app1, app2\n`)
			await(`(?s)failover complete.* [\d,]+ requests, 0 failed, longest [\d,]+ ms\n`)
			waited := regexp.MustCompile(`: clients waited at most [\d,]+ ms\n`).Find(said)
			require.NotNil(t, waited, "%s", said)
			await(" failover" + string(waited)) // The client and the launcher name one time.
			require.NotContains(t, out.String(), "request failed")
			require.Equal(t, 1, strings.Count(out.String(), "failover complete"), "%s", &out)
			require.Equal(t, 1, strings.Count(out.String(), lost+"3/3"), "%s", &out)
			cancel()
			require.NoError(t, <-ended)
		})
	}
}

// TestAKeptDirectoryOnOtherPorts starts a cluster twice. Each start has other ports.
func TestAKeptDirectoryOnOtherPorts(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)
	binaries, err := cluster.Build(t.Context())
	require.NoError(t, err)
	for _, monitors := range []int{1, 3} {
		t.Run(fmt.Sprint("monitors ", monitors), func(t *testing.T) {
			t.Parallel()
			opts := options(t)
			opts.Binaries, opts.Moved, opts.Monitors = binaries, true, monitors
			for _, action := range [][]string{{"put", "name", "Grace"}, {"get", "name"}} {
				requireAction(t, opts, action)
			}
		})
	}
}

// requireAction starts a cluster, has the client do something, and stops the cluster.
func requireAction(t *testing.T, opts cluster.Options, action []string) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var out buffer
	ended := make(chan error, 1)
	go func() { ended <- runCluster(ctx, settings{}, opts, &out) }()
	require.Eventually(t, func() bool { return strings.Contains(out.String(), " is the primary; in sync: app1, app2\n") }, 20*time.Second, 20*time.Millisecond, "%s", &out)
	monitor := regexp.MustCompile(`-monitor (\S+)`).FindStringSubmatch(out.String())[1]
	said, err := exec.CommandContext(ctx, opts.Binaries.Client, append([]string{"-monitor", monitor}, action...)...).CombinedOutput()
	require.NoError(t, err, "%s", said)
	if action[0] == "get" {
		require.Equal(t, "Grace\n", string(said))
	}
	cancel()
	require.NoError(t, <-ended)
}

func TestOnlyTheLeaderIsTold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out buffer
		p := &printer{w: &out}
		leads := func(monitor, leads string) {
			p.monitorLine(monitor, []byte(`{"component":"registry","leads":`+leads+`,"message":"registry leadership changed"}`))
		}
		retry := func(monitor string) {
			p.monitorLine(monitor, []byte(`{"time":"2026-01-02T03:04:05.678Z","component":"coordinator","subject":"`+monitor+`'s","retry":"1/3","detail":"why","message":"retrying"}`))
		}
		retry("m1")
		leads("m1", "true")
		retry("m1")
		retry("m2")
		leads("m2", "true")
		leads("m1", "false") // it notices later
		retry("m1")
		retry("m2")
		leads("m2", "false")
		retry("m2")
		for _, line := range []string{
			`{"component":"coordinator","message":"rule applies","detail":"steady"}`, `{"component":"registry","subject":7}`, "panic: no JSON",
		} {
			leads("m1", "true")
			p.monitorLine("m1", []byte(line))
		}
		time.Sleep(mergeWindow)
		synctest.Wait()
		require.Equal(t, "03:04:05.678  m1's: retrying 1/3 (why)\n03:04:05.678  m2's: retrying 1/3 (why)\n", out.String())
	})
}

func TestEvents(t *testing.T) {
	for want, lines := range map[string][]string{
		"failover complete: b took over from a":             {`{"from":"a","to":"b","map":"default","serving_ms":82.6,"message":"failover complete"}`},
		"map orders: failover complete: b took over from a": {`{"from":"a","to":"b","map":"orders","serving_ms":82.6,"message":"failover complete"}`},
		"2 maps: failover complete: b took over from a": {
			`{"from":"a","to":"b","map":"default","serving_ms":82.6,"message":"failover complete"}`, `{"from":"a","to":"b","map":"orders","serving_ms":20,"message":"failover complete"}`,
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
			time.Sleep(mergeWindow)
			synctest.Wait()
			require.Regexp(t, `^\S+  `+regexp.QuoteMeta(want)+"\n$", out.String())
		})
	}
}

func TestTheCommandsArePrintedOnce(t *testing.T) {
	var out buffer
	p := &printer{w: &out, suggestions: "try\n"}
	for i := range 30 {
		p.printState(fmt.Sprint(i))
	}
	require.Equal(t, 1, strings.Count(out.String(), "try\n"))
}

func TestTheRequestsFollowAStateOrAFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out buffer
		p := &printer{w: &out}
		looks := func(c tally.Count) {
			for range 3 * requestsDelay / pollInterval {
				p.printRequests(&tally.Summary{Count: c, Line: c.Text()})
				time.Sleep(pollInterval)
			}
		}
		p.printState("first")
		looks(tally.Count{})
		p.printRequests(nil)
		looks(tally.Count{Requests: 5})
		looks(tally.Count{Requests: 6})
		looks(tally.Count{Requests: 7, Failed: 1})
		looks(tally.Count{Requests: 8, Failed: 1})
		p.printState("second")
		looks(tally.Count{Requests: 9, Failed: 1})
		require.Regexp(t, `^.* first\n.* 5 requests, 0 failed.*\n.* 7 requests, 1 failed.*\n.* second\n.* 9 requests.*\n$`, out.String())
	})
}

func TestATerminalHasTheRequestsInItsLastLine(t *testing.T) {
	var out buffer
	terminal := &footer{w: &out}
	p := &printer{w: terminal}
	fmt.Fprintln(terminal, "before")
	for _, line := range []string{"one", "one", "two"} {
		p.printRequests(&tally.Summary{Count: tally.Count{Requests: 1}, Line: line})
	}
	fmt.Fprintln(terminal, "event")
	p.printRequests(nil)
	fmt.Fprintln(terminal, "after")
	require.Equal(t, "before\n"+eraseLine+"one"+eraseLine+"two"+eraseLine+"event\ntwo"+eraseLine+"after\n", out.String())
}

func TestStates(t *testing.T) {
	view := func(change func(g *wire.MapStatus)) wire.Cluster {
		v := wire.Cluster{Leader: "m1", Maps: []wire.MapStatus{{
			Primary: "app1", Serving: true, InSync: []string{"app1", "app2"}, Failover: wire.FailoverStatus{Reason: "why"},
		}}}
		v.Settings.ReplicationFactor = 2
		change(&v.Maps[0])
		return v
	}
	for want, v := range map[string]wire.Cluster{
		"app1 is the primary; in sync: app1, app2":                                view(func(g *wire.MapStatus) { g.Failover.Possible = true }),
		"app1 is the primary; in sync: app1, app2; failover is not possible: why": view(func(*wire.MapStatus) {}),
		"app1 is the primary; in sync: app1; replication factor is 2":             view(func(g *wire.MapStatus) { g.InSync = g.InSync[:1] }),
		"app1 is the primary but is not serving: why":                             view(func(g *wire.MapStatus) { g.Serving = false }),
		"no primary: why": view(func(g *wire.MapStatus) { g.Primary = "" }),
	} {
		require.Equal(t, want, describeCluster(v, nil))
	}
	several := view(func(g *wire.MapStatus) { g.Name, g.Failover.Possible = "default", true })
	for _, name := range []string{"orders", "users"} {
		g := several.Maps[0]
		g.Name = name
		several.Maps = append(several.Maps, g)
	}
	several.Maps[1].Primary = "app2"
	require.Equal(t, "2 maps: app1 is the primary; in sync: app1, app2\nmap orders: app2 is the primary; in sync: app1, app2", describeCluster(several, nil))
	require.Equal(t, "no node has joined", describeCluster(wire.Cluster{Leader: "m1"}, nil))
	require.Equal(t, "no leader: failover is unavailable until a quorum of monitors is running", describeCluster(wire.Cluster{}, nil))
	require.Equal(t, "no monitor is reachable: failover is unavailable", describeCluster(wire.Cluster{}, errors.New("refused")))
}
