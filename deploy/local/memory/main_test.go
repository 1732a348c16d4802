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

func TestItServesAtTheAddressOfItsFirstLine(t *testing.T) {
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	printed, out := io.Pipe()
	ended := make(chan int)
	go func() {
		code, err := run(ctx, []string{"-memory", "-port", "0", "-maps", "orders,users"}, out)
		out.CloseWithError(err)
		ended <- code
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
	require.Zero(t, <-ended)
}

func TestWrongCommandLines(t *testing.T) {
	for args, says := range map[string]string{
		"-nodes 3":                   "-nodes",
		"-memory=false":              "leave out -memory",
		"-port -1":                   "0 to 65535",
		"-port 65536":                "0 to 65535",
		"-port 0 -maps users,users":  "map users already exists",
		"-port 0 -maps users,a/name": "-maps: ",
	} {
		code, err := run(t.Context(), strings.Fields(args), io.Discard)
		require.ErrorContains(t, err, says)
		require.Equal(t, problem.ExitUsage, code)
	}
}
