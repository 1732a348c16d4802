package e2e

import (
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/markdown"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// A lossScenario corresponds to one row of docs/disaster-recovery.md, which supplies the recovery commands.
type lossScenario struct {
	monitors     int  // 0 means one
	asyncStandby bool // run app3 as the asynchronous standby "far"
	// inject injects the loss and performs the step in the "Preparation" column.
	inject func(r *recovery)
	// status must appear in the status output before the commands are run.
	status string
	// reverted lists the maps that lose the write made after the backup.
	reverted []string
}

// lossMaps are the maps used in the guide.
var lossMaps = []string{"default", "orders"}

// lossScenarios is keyed by the table's first column.
var lossScenarios = map[string]lossScenario{
	"Node": {
		inject: func(r *recovery) {
			r.kill("app1")
			r.awaitSoleReplica("app2")
			r.startNodes("app3")
		},
		status: "app1 is down",
	},
	"Node's disk": {
		inject: func(r *recovery) { r.replaceNodes("app1") },
	},
	"Last in-sync replica": {
		inject: func(r *recovery) {
			r.kill("app2")
			r.awaitSoleReplica("app1")
			r.putInAllMaps("only at app1")
			r.destroy("app1")
			r.startNodes("app1", "app2")
		},
		status: "is running with an empty data directory",
	},
	"Both nodes": {
		inject:   func(r *recovery) { r.replaceNodes("app1", "app2") },
		status:   "is running with an empty data directory",
		reverted: lossMaps,
	},
	"Both nodes, with an asynchronous standby": {
		asyncStandby: true,
		inject:       func(r *recovery) { r.replaceNodes("app1", "app2") },
		status:       "is running with an empty data directory",
	},
	"Monitor": {
		inject: func(r *recovery) {
			r.destroy("m1")
			r.start("m1")
		},
		status: "whose data is on app1, app2",
	},
	"One of three monitors": {
		monitors: 3,
		inject: func(r *recovery) {
			r.destroy("m3")
			peers := fmt.Sprintf("m1=%s,m2=%s,m4=%s", r.processAddress("m1"), r.processAddress("m2"), r.newMonitorAddress())
			require.NoError(r.t, r.AddFlags("m3", "-name", "m4", "-listen", r.newMonitorAddress(), "-peers", peers))
			r.start("m3")
			r.await("m4 runs", func() bool {
				conn, err := r.Dial(r.t.Context(), "tcp", r.newMonitorAddress())
				return err == nil && conn.Close() == nil
			})
		},
		status: "m3 is down",
	},
	"All but an asynchronous standby": {
		asyncStandby: true,
		inject: func(r *recovery) {
			r.destroy("m1", "app1", "app2")
			r.start("m1")
			r.awaitStatus("whose data is on far")
			r.startNodes("app1", "app2")
		},
		status: "docs/disaster-recovery.md",
	},
	"Everything": {
		inject: func(r *recovery) {
			r.destroy("m1", "app1", "app2")
			r.start("m1", "app1", "app2")
			r.awaitHealth()
		},
		reverted: lossMaps,
	},
	"Deleted map": {
		inject:   func(r *recovery) { r.mustRun("map", "delete", "orders", "--yes", "orders") },
		reverted: []string{"orders"},
	},
	"Deleted keys": {
		inject:   func(r *recovery) { r.mustRun("--map", "orders", "delete", "written") },
		reverted: []string{"orders"},
	},
}

// TestDisasterRecovery_ProceduresSucceed runs each row of docs/disaster-recovery.md in a shell, substituting only
// addresses and paths. In the short suite, it only checks that each row has a scenario.
func TestDisasterRecovery_ProceduresSucceed(t *testing.T) {
	build.DependOnSources(t)
	t.Parallel()
	variables, rows := readRecoveryTable(t)
	require.ElementsMatch(t, slices.Collect(maps.Keys(lossScenarios)), slices.Collect(maps.Keys(rows)),
		"each row needs a scenario, and each scenario a row")
	for name, commands := range rows {
		t.Run(name, func(t *testing.T) {
			testsize.FullOnly(t)
			t.Parallel()
			scenario := lossScenarios[name]
			r := newRecovery(t, scenario)
			scenario.inject(r)
			r.awaitStatus(scenario.status)
			for _, command := range commands {
				r.runSnippet(variables + command)
			}
			r.awaitHealth()
			r.checkData(scenario.reverted)
		})
	}
}

// readRecoveryTable returns the code block above the table and the commands of each row.
func readRecoveryTable(t *testing.T) (variables string, rows map[string][]string) {
	page := document(t, "docs/disaster-recovery.md > Recovery commands")
	blocks := markdown.Blocks(page)
	require.NotEmpty(t, blocks)
	lines := regexp.MustCompile(`(?m)^\|.*`).FindAllString(page, -1)
	require.Greater(t, len(lines), 2)
	row := regexp.MustCompile("^\\| \\[(.+?)\\]\\S+ \\| [^|]+ \\| `([^|]+)` \\| [^|]+ \\|$")
	rows = map[string][]string{}
	for _, line := range lines[2:] {
		cells := row.FindStringSubmatch(line)
		require.NotNil(t, cells, "a row has a link, a first step, commands, and the writes that are lost: %s", line)
		require.NotContains(t, rows, cells[1])
		rows[cells[1]] = strings.Split(cells[2], "`<br>`")
	}
	return blocks[0].Text, rows
}

// recovery is the cluster described in the guide, with a user and a daily backup.
type recovery struct {
	*fixture
	dir      string // contains the backup and the "understudy" wrapper
	password string // password file of the user shop
}

// newRecovery starts the cluster. In each map, the key "written" is "before" in the backup and "after" in the replicas.
func newRecovery(t *testing.T, scenario lossScenario) *recovery {
	dir, err := os.MkdirTemp("", "understudy-e2e-") //nolint:usetesting // it is kept after a failure
	require.NoError(t, err)
	t.Cleanup(func() { keepAfterFailure(t, dir) })
	c, err := cluster.Start(t.Context(), cluster.Options{
		Binaries: binaries, Nodes: 3, Deferred: []string{"app3"}, ReplicationFactor: 2, Monitors: max(1, scenario.monitors),
		Dir: dir, Log: zerolog.Nop(), Secure: true, MonitorFlags: []string{"-heartbeat-expiry", testExpiry},
	})
	require.NoError(t, err)
	t.Cleanup(c.Close)
	r := &recovery{fixture: &fixture{t: t, Cluster: c}, dir: t.TempDir()}
	installCommandLine(t, r.dir)

	r.awaitHealth()
	r.mustRun("map", "create", "orders")
	r.password = r.tempFile("password", r.mustRun("user", "add", "shop", "--can", "read", "--map", "orders"))
	r.putInAllMaps("before")
	r.mustRun("backup", "save", r.dir, "--keep", "7")
	r.putInAllMaps("after")
	if scenario.asyncStandby {
		require.NoError(t, r.AddFlags("app3", "-name", "far", "-async"))
		r.start("app3")
		for _, name := range lossMaps {
			r.awaitOutput(`"after"`, "--map", name, "-get-state", "far")
		}
	}
	r.awaitHealth()
	return r
}

func (r *recovery) processAddress(process string) string {
	return strings.TrimPrefix(r.URL(process), "http://")
}

// newMonitorAddress returns an address that the cluster has never used.
func (r *recovery) newMonitorAddress() string {
	return strings.Replace(r.processAddress("m3"), "127.0.0.1", "127.0.0.6", 1)
}

// mustRun runs the CLI, requires it to succeed, and returns its standard output.
func (r *recovery) mustRun(args ...string) string {
	r.t.Helper()
	o := r.client(args...)
	require.Zero(r.t, o.code, "%v: %s", args, o.stderr)
	return o.stdout
}

func (r *recovery) putInAllMaps(value string) {
	r.t.Helper()
	for _, name := range lossMaps {
		r.mustRun("--map", name, "put", "written", value)
	}
}

// destroy kills the processes, and deletes their data directories.
func (r *recovery) destroy(names ...string) {
	r.t.Helper()
	r.kill(names...)
	for _, name := range names {
		r.wipe(name)
	}
}

// startNodes starts the nodes, and waits until the status shows the new processes.
func (r *recovery) startNodes(names ...string) {
	r.t.Helper()
	r.start(names...)
	for _, name := range names {
		r.await("the status shows "+name, func() bool {
			own, err := r.Heartbeat(r.t.Context(), name)
			status, _ := r.Status(r.t.Context())
			pending := slices.ContainsFunc(status.Rejected, func(n wire.NodeEvidence) bool {
				return n.UUID == own.UUID && strings.Contains(n.Rejection.Summary, "last in-sync replica")
			})
			return err == nil && (pending || slices.ContainsFunc(status.Nodes, func(n wire.NodeStatus) bool {
				return n.UUID == own.UUID && n.Incarnation == own.Incarnation && n.Heartbeats > 0
			}))
		})
	}
}

func (r *recovery) replaceNodes(names ...string) {
	r.t.Helper()
	r.destroy(names...)
	r.startNodes(names...)
}

// runSnippet runs commands from the guide in a shell and requires them to succeed.
func (r *recovery) runSnippet(text string) {
	r.t.Helper()
	text = strings.NewReplacer(
		"10.0.0.6:8080", r.newMonitorAddress(),
		"/var/lib/understudy/backups", "'"+r.dir+"'",
	).Replace(text)
	// UNDERSTUDY_MONITOR substitutes for the configuration on the monitor's host.
	o := r.run("sh", "-ec", "export PATH=$1:$PATH UNDERSTUDY_MONITOR=$2\n"+text, "sh", r.dir, r.processAddress("m1"))
	r.t.Logf("%s\n%s%s", text, o.stdout, o.stderr)
	require.Zero(r.t, o.code)
}

// awaitOutput reruns the CLI until it succeeds and prints text. It polls less often than [fixture.await], because each
// attempt starts a process.
func (r *recovery) awaitOutput(text string, args ...string) (printed string) {
	r.t.Helper()
	for deadline := time.Now().Add(awaitTimeout); ; time.Sleep(200 * time.Millisecond) {
		o := r.client(args...)
		if o.code == 0 && strings.Contains(o.stdout, text) {
			return o.stdout
		}
		require.True(r.t, time.Now().Before(deadline), "%v never ended with 0 and %q: %+v", args, text, o)
	}
}

func (r *recovery) awaitHealth() {
	r.t.Helper()
	r.awaitOutput("healthy", "health")
}

// awaitStatus waits until the status contains text, and logs the status as an operator would see it.
func (r *recovery) awaitStatus(text string) {
	r.t.Helper()
	r.t.Log(r.awaitOutput(text, "status", "-o", "wide"))
}

// awaitSoleReplica waits until the node serves all maps, and no other node is in sync.
func (r *recovery) awaitSoleReplica(node string) {
	r.t.Helper()
	r.await("only "+node+" is in sync", func() bool {
		status, err := r.Status(r.t.Context())
		return err == nil && !slices.ContainsFunc(status.Maps, func(m wire.MapStatus) bool {
			return !m.Serving || !slices.Equal(m.InSync, []string{node})
		})
	})
}

// checkData verifies both replicas of each map, that the user can authenticate, and that writes succeed.
func (r *recovery) checkData(reverted []string) {
	r.t.Helper()
	for _, name := range lossMaps {
		want := "after"
		if slices.Contains(reverted, name) {
			want = "before"
		}
		for _, replica := range []string{"primary", "standby"} {
			state := r.parse(r.client("--map", name, "-get-state", replica))
			require.Equal(r.t, want, state["written"], "map %s at the %s", name, replica)
		}
	}
	r.putInAllMaps("recovered")
	r.UseSecret("")
	r.awaitOutput("recovered", "--user", "shop", "--password-file", r.password, "--ca-file", r.CAFile(),
		"--map", "orders", "get", "written")
}
