package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/host"
	"understudy.example/client/operations/program"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

func TestProxyManage_RejectsInvalidInput(t *testing.T) {
	for args, want := range map[string]string{
		"--remove":                                         "needs the proxy's name",
		"--remove shop --install":                          "--install has no effect",
		"--remove shop --rotate":                           "--rotate has no effect",
		"--remove shop --monitor m1:8080":                  "--monitor has no effect",
		"--finish":                                         "requires --rotate",
		"--install shop --finish":                          "requires --rotate",
		"--rotate":                                         "needs either",
		"--rotate shop --login f":                          "needs either",
		"--rotate shop --map orders":                       "--map has no effect",
		"--rotate shop --local-password-file=":             "is empty",
		"--rotate shop --finish --local-password-file f":   "has no effect with --finish",
		"--rotate --login f --compose-password-file f":     "has no Compose password",
		"--rotate shop --compose-password-file=":           "is empty",
		"--rotate shop --compose-no-password":              "has no effect",
		"--rotate shop --finish --compose-password-file f": "has no effect with --finish",
		"--rotate --login f --finish":                      "on each host",
	} {
		got := run(t, "", strings.Fields("proxy "+args)...)
		require.Equal(t, problem.ExitUsage, got.code, args)
		require.Contains(t, got.stderr, want, args)
	}
}

func TestProxyRotate_ChangesOnlyLocalPasswordInLoginFile(t *testing.T) {
	writeProxyFiles(t)
	rotate := strings.Fields("proxy --rotate --login shop.login")
	read := func() *secure.LoginFile {
		login, err := secure.ReadLoginFile("shop.login")
		require.NoError(t, err)
		return login
	}
	require.Contains(t, run(t, "", rotate...).stderr, "has no local password")

	want := read()
	want.Proxy = secure.LocalProxy{Port: 7379, Password: "the-previous-password"}
	require.NoError(t, os.WriteFile("shop.login", want.Text(), 0o600))
	require.NoError(t, os.Chmod("shop.login", 0o640))

	got := run(t, "", rotate...)
	require.Zero(t, got.code, got.stderr)
	require.NotEqual(t, want.Proxy.Password, read().Proxy.Password)
	require.NotContains(t, got.stdout+got.stderr, read().Proxy.Password)

	want.Proxy.Password = "the-supplied-password"
	require.Zero(t, run(t, want.Proxy.Password, append(rotate, "--local-password-file", "-")...).code)
	require.Equal(t, want, read())
	info, err := os.Stat("shop.login")
	require.NoError(t, err)
	require.EqualValues(t, 0o640, info.Mode())
}

func TestUserRotate_RejectsOnlyUsersOfInstalledProxies(t *testing.T) {
	f := newFakeMonitor(t)
	var node wire.NodeStatus
	node.Name = "app1"
	node.Proxies = []wire.ProxyStatus{{Name: "shop", State: wire.ProxyServing}, {Name: "mail", State: wire.ProxyMissing}}
	f.on("GET /v1/status", wire.Cluster{Nodes: []wire.NodeStatus{node}})

	for _, flags := range []string{"", "--finish"} {
		got := f.run(t, strings.Fields("user rotate shop.app1 "+flags)...)
		require.NotZero(t, got.code)
		require.Contains(t, got.stderr, "understudy proxy --rotate shop")
	}
	require.NotContains(t, strings.Join(f.requests(), "\n"), wire.PathUsers)

	for _, user := range []string{"mail.app1", "shop.app2", "shop"} {
		f.on("DELETE "+wire.PathUsers+"/"+user+wire.PathPassword, wire.UserResponse{})
		got := f.run(t, "user", "rotate", user, "--finish")
		require.Zero(t, got.code, got.stderr)
	}
}

// machineAt is a machine whose files are in a directory.
type machineAt struct {
	host.Local
	root string
}

func (m machineAt) Root() string { return m.root }

func TestRedisCLI_ExplainsWhatIsMissing(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	machine := machineAt{root: t.TempDir()}
	dir := filepath.Join(machine.root, "etc/understudy-proxy/shop")
	require.NoError(t, os.MkdirAll(dir, 0o755))
	runCLI := func(name string) result {
		var errs strings.Builder
		code := framework.Process{
			Args: []string{"redis", "cli", name, "--", "-n", "1", "ping"}, Env: func(string) string { return "" },
			Stdout: &errs, Stderr: &errs, Machine: machine,
		}.Run(t.Context(), Commands())
		return result{code: code, stderr: errs.String()}
	}

	require.Contains(t, runCLI("shpo").stderr, "Installed proxies: shop")
	require.Contains(t, runCLI("shop").stderr, "understudy proxy --install shop")

	require.NoError(t, os.WriteFile(filepath.Join(dir, "redis.env"), []byte("REDIS_URL=redis://127.0.0.1:7379\n"), 0o600))
	got := runCLI("shop")
	require.Equal(t, program.ExitNotFound, got.code)
	require.Contains(t, got.stderr, "redis-tools")
}
