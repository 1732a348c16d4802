package cli

import (
	"context"
	"io"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"runtime/debug"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/testenv"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
)

// writeProxyFiles changes to a directory that contains the files secret and shop.login, of a cluster that is down.
func writeProxyFiles(t *testing.T) {
	t.Chdir(testenv.SocketDir(t))
	require.NoError(t, os.WriteFile("secret", []byte(secure.GenerateSecret()), 0o600))

	login := secure.LoginFile{User: "shop", Monitors: []string{"127.0.0.1:1"}, Map: "orders"}
	login.Password, _ = access.NewPassword(login.User)
	login.Authority = []byte(run(t, "", "cluster", "ca", "--secret-file", "secret").stdout)
	require.NoError(t, os.WriteFile("shop.login", login.Text(), 0o600))
}

func TestProxy_RejectsBadInput(t *testing.T) {
	writeProxyFiles(t)
	used, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer used.Close()

	for _, c := range []struct {
		flags string
		code  int
		text  string
	}{
		{"--login missing", problem.ExitFailed, "no such file"},
		{"--login .", problem.ExitFailed, "is a directory"},
		{"--login secret", problem.ExitFailed, "not a valid login file"},
		{"--secret-file secret", problem.ExitUsage, "never uses the cluster secret"},
		{"--login shop.login --listen " + used.Addr().String(), problem.ExitFailed, "address already in use"},
		{"--login shop.login --listen 0.0.0.0:0", problem.ExitUsage, "confirm with --expose-as"},
		{"--login shop.login --expose-as=", problem.ExitUsage, "--expose-as is empty"},
		{"--login shop.login --memory 64MiB", problem.ExitUsage, "--memory is too low"},
		{"--login shop.login --shutdown-delay=-1s", problem.ExitUsage, "negative"},
		{"--login shop.login --map a/b", problem.ExitUsage, "not a valid map name"},
	} {
		res := run(t, "", strings.Fields("proxy "+c.flags)...)
		require.Equal(t, c.code, res.code, c.flags)
		require.Contains(t, res.stderr, c.text, c.flags)
		require.Empty(t, res.stdout, c.flags)
	}
	require.NoFileExists(t, "shop.login.local-password")
}

// interruptingWriter interrupts a command when it first prints.
type interruptingWriter struct {
	io.Writer
	interrupt context.CancelFunc
}

func (w interruptingWriter) Write(b []byte) (int, error) {
	w.interrupt()
	return w.Writer.Write(b)
}

func TestProxy_PrintsAddresses(t *testing.T) {
	writeProxyFiles(t)
	socket, err := filepath.Abs("my socket")
	require.NoError(t, err)
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()

	var out strings.Builder
	code := framework.Process{
		Args:   splitWords("proxy --login shop.login --listen localhost:0 --listen './my socket' --health-listen 0.0.0.0:0"),
		Env:    func(string) string { return "" },
		Stdout: interruptingWriter{&out, interrupt},
		Stderr: io.Discard,
	}.Run(ctx, Commands())

	require.Equal(t, problem.ExitOK, code)
	require.Regexp(t, `^HTTP:     http://127.0.0.1:\d+/v1/kv
etcd:     http://127.0.0.1:\d+
Redis:    redis://127.0.0.1:\d+
HTTP:     curl --unix-socket 'SOCKET' http://localhost/v1/kv
etcd:     unix://SOCKET
Redis:    unix://SOCKET
Metrics:  http://127.0.0.1:\d+/metrics
Map:      orders
Password: in shop.login.local-password, with any user name
$`, strings.ReplaceAll(out.String(), socket, "SOCKET"))
	require.NoFileExists(t, socket)
}

func TestProxy_PreparesProcess(t *testing.T) {
	writeProxyFiles(t)
	signal.Reset(syscall.SIGHUP) // Earlier tests have caught it.
	t.Setenv("GOMEMLIMIT", "")
	previousLimit := debug.SetMemoryLimit(-1)
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()

	onStart := func() {
		require.Equal(t, quota.BudgetsFor(256<<20).Heap, debug.SetMemoryLimit(-1))
		require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGHUP)) // Uncaught, it would terminate the test.
		interrupt()
	}
	var log strings.Builder
	code := framework.Process{
		Args:   strings.Fields("proxy --login shop.login --listen 127.0.0.1:0 --memory 256MiB"),
		Env:    func(string) string { return "" },
		Stdout: interruptingWriter{io.Discard, onStart},
		Stderr: &log,
	}.Run(ctx, Commands())

	require.Equal(t, problem.ExitOK, code)
	require.Regexp(t, "(?s)proxy starting.*proxy stopped", log.String())
	require.Equal(t, previousLimit, debug.SetMemoryLimit(-1))
}
