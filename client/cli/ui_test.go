package cli

import (
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/webui"
)

func TestUI_PrintsFreshLoopbackURL(t *testing.T) {
	f := newFakeMonitor(t)
	f.on(http.MethodGet+" "+webui.PathView, webui.View{})
	first, code := f.runUntilLines(t, 1, "cluster", "ui")
	require.Equal(t, problem.ExitOK, code)
	require.Regexp(t, `^http://127\.0\.0\.1:\d+/[A-Z2-7]{26,}/$`, first[0])
	second, _ := f.runUntilLines(t, 3, "cluster", "ui", "-o", "json")
	require.Contains(t, second[1], `"url": "http://127.0.0.1:`)
	require.NotContains(t, second[1], strings.Split(first[0], "/")[3])

	args, err := parseLine("cluster ui")
	require.NoError(t, err)
	require.True(t, args.Spec.PrintsSecret, "a file with the token must be private")
}

func TestUI_ReportsStartupErrors(t *testing.T) {
	f := newFakeMonitor(t)
	f.on(http.MethodGet+" "+webui.PathView, problem.Errorf(problem.Unauthenticated, "wrong password"))
	require.Equal(t, result{problem.ExitRejected, "", "client: wrong password\n"}, f.run(t, "cluster", "ui"))

	_, usedPort, _ := net.SplitHostPort(f.address)
	got := f.run(t, "cluster", "ui", "--port", usedPort)
	require.Equal(t, problem.ExitFailed, got.code)
	require.Contains(t, got.stderr, "address already in use: choose another --port")

	for port, valid := range map[int]bool{-1: false, 0: true, 65535: true, 65536: false} {
		_, err := parseLine("cluster ui --port " + strconv.Itoa(port))
		require.Equal(t, valid, err == nil, port)
	}
}

func TestUI_PrintsTunnelCommand(t *testing.T) {
	f := newFakeMonitor(t)
	f.on(http.MethodGet+" "+webui.PathView, webui.View{})
	env := map[string]string{"SUDO_USER": "ada", "USER": "root"}

	// A closed pipe makes the command exit when it prints the URL.
	_, stdout := io.Pipe()
	require.NoError(t, stdout.Close())
	var stderr strings.Builder
	framework.Process{
		Args:   []string{"--monitor", f.address, "cluster", "ui"},
		Env:    func(name string) string { return env[name] },
		Stdout: stdout,
		Stderr: &stderr,
	}.Run(t.Context(), Commands())

	require.Regexp(t, `: ssh -N -o ExitOnForwardFailure=yes -L 127\.0\.0\.1:[1-9]\d*:127\.0\.0\.1:[1-9]\d* '?ada@\S+\n`, stderr.String())
}
