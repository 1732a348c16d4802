package main

import (
	"bufio"
	"context"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
)

func TestRun_ServesAtPrintedAddress(t *testing.T) {
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	printed, out := io.Pipe()
	done := make(chan int)
	go func() {
		code, err := run(ctx, []string{"-memory", "-port", "0", "-maps", "orders,users"}, out)
		out.CloseWithError(err)
		done <- code
	}()
	line, err := bufio.NewReader(printed).ReadString('\n')
	require.NoError(t, err)
	address := strings.TrimSpace(strings.TrimPrefix(line, "ready at http://"))

	c, err := understudy.Open(understudy.Options{Monitors: []string{address}})
	require.NoError(t, err)
	users, err := c.Map(ctx, "users")
	require.NoError(t, err)
	_, err = users.Put(ctx, "name", []byte("Ada"))
	require.NoError(t, err)
	c.Close()

	code, err := run(ctx, []string{"-port", strings.TrimPrefix(address, "127.0.0.1:")}, io.Discard)
	require.ErrorContains(t, err, "choose another port")
	require.Equal(t, problem.ExitFailed, code)
	stop()
	require.Zero(t, <-done)
}

func TestRun_RejectsInvalidFlags(t *testing.T) {
	for args, want := range map[string]string{
		"-nodes 3":                   "-nodes",
		"-memory=false":              "omit -memory",
		"-port -1":                   "0 to 65535",
		"-port 65536":                "0 to 65535",
		"-port 0 -maps users,users":  "map users already exists",
		"-port 0 -maps users,a/name": "-maps: ",
	} {
		code, err := run(t.Context(), strings.Fields(args), io.Discard)
		require.ErrorContains(t, err, want)
		require.Equal(t, problem.ExitUsage, code)
	}
}
