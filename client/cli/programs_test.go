package cli

import (
	"context"
	"flag"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/signal"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/lock"
	"understudy.example/client/operations/program"
	"understudy.example/pkg/testkit/testenv"
	"understudy.example/pkg/testkit/testsize"
)

// TestMain lets the test binary act as the shim process.
func TestMain(m *testing.M) {
	if program.IsShim(os.Args) {
		os.Exit(program.ShimMain(os.Args))
	}

	testenv.Reset()
	testsize.RelaxGC()

	// The first call of signal.Notify creates the runtime's channels, which must not belong to a synctest bubble.
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, os.Interrupt)
	signal.Stop(signals)

	// The parallel tests wait for timeouts. This is only a default, because m.Run parses the command line.
	if err := flag.Set("test.parallel", "8"); err != nil {
		panic(err)
	}
	m.Run()
}

func TestParse_PassesCommandVerbatim(t *testing.T) {
	for _, line := range []string{"lock x", "lock x", "lock x --wait=0", "node on-role x --map lock", "node on-role x=a:1 --timeout 1m"} {
		args, err := parseLine(line + " -- status -help -- -lock")
		require.NoError(t, err, line)
		requireField(t, args.Command, "program", []string{"status", "-help", "--", "-lock"})
	}
	args, err := parseLine("node on-role x -- true")
	require.NoError(t, err)
	require.Equal(t, time.Minute, args.Globals.Timeout)
	args, err = parseLine("get lock --")
	require.NoError(t, err)
	requireField(t, args.Command, "key", "lock")
}

func TestLockAndOnRole_ValidateArguments(t *testing.T) {
	name := strings.Repeat("n", lock.MaxName)
	for line, want := range map[string]string{ // "" means valid
		"lock x":                               "missing command",
		"lock x --":                            "missing command",
		"lock x ./backup.sh -v":                "unknown shorthand flag",
		"lock -- true":                         "usage:",
		"lock '' -- true":                      "must be 1 to 1002",
		"lock " + name + " -- true":            "",
		"lock " + name + "n -- true":           "lock name is 1003 bytes",
		"lock x --ttl 0 -- true":               "use a positive duration",
		"lock x --ttl 4s -- true":              "from 5s to 1h",
		"lock x --ttl 5s -- true":              "",
		"lock x --ttl 5500ms -- true":          "",
		"lock x --ttl 60 -- true":              "",
		"lock x --ttl 1h -- true":              "",
		"lock x --ttl 1h1s -- true":            "from 5s to 1h",
		"lock x --hold -1s -- true":            "up to 744h",
		"lock x --hold 1s -- true":             "",
		"lock x --hold 744h -- true":           "",
		"lock x --hold 744h1s -- true":         "up to 744h",
		"lock x --wait 0 -- true":              "",
		"lock x --wait 30 -- true":             `duration like "30s"`,
		"lock x --wait 1ns --skip -- true":     "",
		"lock x --wait 0 --skip -- true":       "",
		"node on-role a --skip -- true":        "unknown flag",
		"node on-role a/b -- true":             "a/b",
		"node on-role a=b -- true":             "NAME=host:port",
		"node on-role a --wait 0 -- true":      "unknown flag",
		"node on-role a -lock b -- true":       "unknown flag",
		"status -- true":                       "usage:",
		"node on-role a=[::1]:8080 -- true -x": "",
	} {
		if _, err := parseLine(line); want == "" {
			require.NoError(t, err, line)
		} else {
			require.ErrorContains(t, err, want, line)
		}
	}
}

func TestLockAndOnRole_CheckCommandBeforeConnecting(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("commands are run on Linux only")
	}
	f := newFakeMonitor(t)
	for _, subcommand := range []string{"lock", "node on-role"} {
		for command, want := range map[string]result{
			"echo hello":     {code: 127, stderr: "use -- sh -c 'LINE'"},
			"./missing":      {code: 127, stderr: `file "./missing" not found`},
			"./keys/lock.go": {code: 126, stderr: "a file executable by this user"},
			"/":              {code: 126, stderr: "is a directory"},
		} {
			got := f.run(t, append(strings.Fields(subcommand), "x", "--", command)...)
			require.Equal(t, want.code, got.code, got.stderr)
			require.Contains(t, got.stderr, want.stderr)
		}
	}
	require.Empty(t, f.received)
}

// A client blocked on stderr would not run the command at the next failover.
func TestOnRole_DoesNotBlockOnStderr(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("commands are run on Linux only")
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var checks atomic.Int32
	node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/primary" {
			w.WriteHeader(http.StatusServiceUnavailable)
		} else if checks.Add(1) == 3 { // The first message is printed after the second check.
			cancel()
		}
	}))
	defer node.Close()
	stderrReader, stderr := io.Pipe()
	context.AfterFunc(ctx, func() { _ = stderrReader.Close() })
	address := node.Listener.Addr().String()
	framework.Process{
		Args: []string{"--monitor", address, "node", "on-role", "app1=" + address, "--", "true"},
		Env:  func(string) string { return "" }, Stdout: io.Discard, Stderr: stderr,
	}.Run(ctx, Commands())
	require.ErrorIs(t, ctx.Err(), context.Canceled)
}
