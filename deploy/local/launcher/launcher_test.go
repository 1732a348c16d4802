package main

import (
	"bytes"
	"context"
	"io"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/internal/cluster/clustertest"
)

func TestMain(m *testing.M) { os.Exit(clustertest.Main(m)) }

func TestRun_RejectsInvalidFlags(t *testing.T) {
	for want, args := range map[string][]string{
		"-monitors 6 is out of range: 1 to 5":                    {"-monitors", "6"},
		`-maps: "-x" is not a valid map name`:                    {"-maps", "a,-x"},
		"-nodes 0 is out of range: 1 to 9":                       {"-nodes", "0"},
		"-nodes 10 is out of range: 1 to 9":                      {"-nodes", "10"},
		"-replication-factor 3 is out of range: 1 to -nodes (2)": {"-replication-factor", "3"},
		`invalid -reads "all": must be primary or spread`:        {"-reads", "all"},
		"-port 0 is out of range: 1 to 65000":                    {"-port", "0"},
		"-respawn -1s is negative":                               {"-respawn", "-1s"},
		"unknown flag --node: did you mean --nodes?":             {"-node", "2"},
	} {
		err := run(t.Context(), cluster.Binaries{}, args, io.Discard)
		require.ErrorAs(t, err, new(usageError), want)
		require.ErrorContains(t, err, want)
	}
	var out strings.Builder
	require.ErrorIs(t, run(t.Context(), cluster.Binaries{}, []string{"-help"}, &out), pflag.ErrHelp)
	require.Contains(t, out.String(), "-respawn")
}

func TestParseSettings_Defaults(t *testing.T) {
	s, err := parseSettings(nil, io.Discard)
	require.NoError(t, err)
	require.Equal(t, settings{nodes: 2, monitors: 1, topology: "star", reads: "primary", respawn: 3 * time.Second, port: 8080}, s)
}

func TestRun_CleansUpIfPortInUse(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()
	port := strconv.Itoa(ln.Addr().(*net.TCPAddr).Port)
	temporary := t.TempDir()
	t.Setenv("TMPDIR", temporary)
	err = run(t.Context(), cluster.Binaries{}, []string{"-port", port}, io.Discard)
	require.ErrorContains(t, err, "port "+port+" is in use: ")
	left, err := os.ReadDir(temporary)
	require.NoError(t, err)
	require.Empty(t, left)
}

func testOptions(t *testing.T) cluster.Options {
	t.Helper()
	self, err := os.Executable()
	require.NoError(t, err)
	return cluster.Options{
		Binaries: cluster.Binaries{Monitor: self, Appnode: self, Client: self},
		Nodes:    2, Monitors: 1, Dir: t.TempDir(),
	}
}

func TestRunCluster_PrintsBannerAndStops(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	var out buffer
	done := make(chan error, 1)
	opts := testOptions(t)
	opts.Dir = ""
	t.Setenv("TMPDIR", t.TempDir())
	go func() { done <- runCluster(ctx, settings{quiet: true}, opts, &out) }()
	require.Eventually(t, func() bool { return strings.Contains(out.String(), " status\n") }, time.Minute, 10*time.Millisecond)
	text := out.String()
	require.Regexp(t, `^watch the cluster in a browser: http://127\.0\.0\.1:\d+/\n`, text)
	require.Regexp(t,
		`(?m)^NAME +ROLE +URL +PID +LOG\nm1 +monitor +http://127\.0\.0\.1:\d+ +\d+ +/.*/m1\.log\n`+
			`app1 +node +http://127\.0\.0\.1:\d+ +\d+ +/.*/app1\.log\napp2 `,
		text)
	require.Regexp(t,
		`app1 is the primary; in sync: app1, app2\n  try, from another terminal:\n`+
			`    printf '.+' \| go run \./client --monitor 127\.0\.0\.1:\d+ -update -file -\n.* -kill-primary\n.* -get-state standby\n`,
		text)
	require.Regexp(t, `\n    export PATH=".+":"\$PATH" UNDERSTUDY_MONITOR=127\.0\.0\.1:\d+\n`, text)
	require.Regexp(t, `\n    redis-cli -u redis://127\.0\.0\.1:\d+ INCR visits\n`, text)
	dir := filepath.Dir(regexp.MustCompile(` \d+ +(/.*/m1\.log)`).FindStringSubmatch(text)[1])
	require.DirExists(t, dir)
	cancel()
	require.NoError(t, <-done)
	require.Contains(t, out.String(), "stopping the monitors, then the nodes")
	require.NoDirExists(t, dir)
}

func TestRunCluster_KeepsLogsOnStartupFailure(t *testing.T) {
	opts := testOptions(t)
	opts.NodeFlags = []string{"-die", "the disk is full"}
	require.ErrorContains(t, runCluster(t.Context(), settings{quiet: true}, opts, io.Discard), "exited (exit status 7: the disk is full)")
	require.FileExists(t, filepath.Join(opts.Dir, "app1.log"))
}

func TestRunCluster_IgnoresInterruptDuringStartup(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	opts := testOptions(t)
	opts.NodeFlags = []string{"-die", "x"}
	opts.RespawnDelay = time.Hour // keeps WaitReady waiting
	done := make(chan error, 1)
	go func() { done <- runCluster(ctx, settings{quiet: true}, opts, io.Discard) }()

	require.Eventually(t, func() bool { // app2 is started last
		log, _ := os.ReadFile(filepath.Join(opts.Dir, "app2.log"))
		return len(log) > 0
	}, time.Minute, 5*time.Millisecond)
	cancel()
	require.NoError(t, <-done)
}

type buffer struct {
	mu sync.Mutex // guards b
	b  bytes.Buffer
}

func (b *buffer) Write(data []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.Write(data)
}

func (b *buffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.String()
}
