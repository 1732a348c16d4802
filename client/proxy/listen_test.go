package proxy

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testenv"
)

const anyPort = "127.0.0.1:0"

func mustListen(t *testing.T, s Settings, inherited ...net.Listener) *Sockets {
	t.Helper()
	sockets, err := Listen(t.Context(), s, inherited)
	require.NoError(t, err)
	t.Cleanup(sockets.Close)
	return sockets
}

func listenDirectly(t *testing.T, network, address string) net.Listener {
	t.Helper()
	ln, err := new(net.ListenConfig).Listen(t.Context(), network, address)
	require.NoError(t, err)
	t.Cleanup(func() { _ = ln.Close() })
	return ln
}

// socketPath returns a path that is short enough for a Unix socket, whatever TMPDIR is.
func socketPath(t *testing.T) string {
	t.Helper()
	return filepath.Join(testenv.SocketDir(t), "proxy.sock")
}

func requireMode(t *testing.T, want os.FileMode, path string) {
	t.Helper()
	info, err := os.Stat(path)
	require.NoError(t, err)
	require.Equal(t, want, info.Mode().Perm())
}

func TestListen_RejectsUnsafeOrUselessSettings(t *testing.T) {
	busy := listenDirectly(t, "tcp", anyPort).Addr().String()
	public := []string{anyPort, "0.0.0.0:0"}

	for want, s := range map[string]Settings{
		`invalid --listen "7379"`:                  {Listen: []string{"7379"}},
		`invalid --listen "app.example:7379"`:      {Listen: []string{"app.example:7379"}},
		`invalid --listen "127.0.0.1:65536"`:       {Listen: []string{"127.0.0.1:65536"}},
		`invalid --listen "http://127.0.0.1:7379"`: {Listen: []string{"http://127.0.0.1:7379"}},
		"invalid --health-listen":                  {HealthListen: "/run/health.sock"},
		"other hosts could reach 0.0.0.0:0":        {Listen: public},
		"other hosts could reach :0":               {Listen: []string{":0"}},
		"--no-password would admit every host":     {Listen: public, ExposeAs: "app:7379", NoPassword: true},
		"invalid --expose-as":                      {Listen: public, ExposeAs: "app"},
		"--expose-as has no effect":                {ExposeAs: "app:7379"},
		"mutually exclusive":                       {PasswordFile: "password", NoPassword: true},
		"--local-password-file has no effect":      {Listen: []string{socketPath(t)}, PasswordFile: "password"},
		"choose another address with --listen":     {Listen: []string{anyPort, busy}},
		"another address with --health-listen":     {Listen: []string{anyPort}, HealthListen: busy},
	} {
		dir := t.TempDir()
		s.LoginFile = filepath.Join(dir, "shop.login")
		_, err := Listen(t.Context(), s, nil)
		require.ErrorContains(t, err, want)

		created, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Empty(t, created)
	}
}

func TestListen_ServesLocalhostOverIPv6(t *testing.T) {
	other, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "[::1]:0")
	if isIPv6Unavailable(err) {
		t.Skip("this host has no IPv6")
	}
	require.NoError(t, err)
	defer other.Close()

	aliases := []net.Addr{other.Addr()}
	var sockets Sockets
	defer sockets.Close()
	require.ErrorContains(t, sockets.open(t.Context(), nil, aliases, nil), "address already in use")

	require.NoError(t, sockets.open(t.Context(), nil, []net.Addr{&net.TCPAddr{IP: net.IPv6loopback}}, nil))
	require.True(t, sockets.Clients[0].IsAlias)
}

// Listening on an unassigned address fails in the same way as on ::1 while IPv6 is disabled.
func TestListen_ToleratesMissingIPv6(t *testing.T) {
	var sockets Sockets
	defer sockets.Close()
	require.NoError(t, sockets.open(t.Context(), nil, []net.Addr{&net.TCPAddr{IP: net.ParseIP("2001:db8::7379")}}, nil))
}

func TestIPv6Aliases_CoverOnlyLocalhost(t *testing.T) {
	for flags, want := range map[string]string{
		"":                      "[[::1]:7379]",
		"localhost:80 ./socket": "[[::1]:80]",
		"localhost:80 [::1]:80": "[]",
		"localhost:0":           "[]",
		"127.0.0.1:7379":        "[]",
	} {
		s := Settings{Listen: strings.Fields(flags)}
		require.Equal(t, want, fmt.Sprint(ipv6Aliases(s.listenFlags(false))), flags)
	}
}

func TestListen_CreatesPasswordOnce(t *testing.T) {
	s := Settings{Listen: []string{anyPort, socketPath(t)}, LoginFile: filepath.Join(t.TempDir(), "shop.login")}

	first := mustListen(t, s)
	require.Equal(t, s.LoginFile+".local-password", first.PasswordFile)
	requireMode(t, 0o600, first.PasswordFile)
	text, err := os.ReadFile(first.PasswordFile)
	require.NoError(t, err)
	require.Equal(t, first.Clients[0].Passwords[0]+"\n", string(text))
	require.Empty(t, first.Clients[1].Passwords, "a Unix socket needs none")
	first.Close()

	require.Equal(t, first.Clients[0].Passwords, mustListen(t, s).Clients[0].Passwords)
}

func TestListen_CreatesPasswordInStateDir(t *testing.T) {
	s := Settings{Listen: []string{anyPort}, LoginFile: "/read-only/login", StateDir: t.TempDir()}
	require.Equal(t, filepath.Join(s.StateDir, "local-password"), mustListen(t, s).PasswordFile)

	s.PasswordFile = filepath.Join(t.TempDir(), "password")
	require.Equal(t, s.PasswordFile, mustListen(t, s).PasswordFile)
}

func TestListen_ChecksOwnPassword(t *testing.T) {
	for password, valid := range map[string]bool{
		"":                                      false,
		strings.Repeat("x", MinPasswordBytes-1): false,
		strings.Repeat("x", MinPasswordBytes):   true,
		strings.Repeat("x", maxPasswordBytes):   true,
		strings.Repeat("x", maxPasswordBytes+1): false,
		"long enough, but with spaces":          false,
	} {
		file := filepath.Join(t.TempDir(), "password")
		require.NoError(t, os.WriteFile(file, []byte(password+"\n"), 0o600))
		s := Settings{Listen: []string{anyPort}, PasswordFile: file}

		if valid {
			require.Equal(t, []string{password}, mustListen(t, s).Clients[0].Passwords)
		} else {
			_, err := Listen(t.Context(), s, nil)
			require.ErrorContains(t, err, "must contain one password")
		}
	}
}

func TestListen_ChecksWhoControlsPassword(t *testing.T) {
	const otherUser = 12345

	for name, test := range map[string]struct {
		mode       os.FileMode
		foreign    []string // the files that belong to otherUser
		isRejected bool     // unless the operator names the file
		warning    string
	}{
		"shared with a group": {mode: 0o660},
		"Kubernetes Secret":   {mode: 0o644, warning: "world-readable"},
		"world-writable":      {mode: 0o666, isRejected: true, warning: "another user"},
		"planted file":        {mode: 0o600, foreign: []string{"target"}, isRejected: true, warning: "another user"},
		"planted link":        {mode: 0o600, foreign: []string{"login.local-password"}, isRejected: true, warning: "another user"},
		"owner of the login":  {mode: 0o600, foreign: []string{"login", "target"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			require.NoError(t, os.WriteFile("login", nil, 0o600))
			require.NoError(t, os.WriteFile("target", []byte("the-local-password"), 0o600))
			require.NoError(t, os.Chmod("target", test.mode))
			require.NoError(t, os.Symlink("target", "login.local-password"))
			for _, file := range test.foreign {
				if err := os.Lchown(file, otherUser, otherUser); err != nil {
					t.Skip("changing a file's owner needs root")
				}
			}

			var log strings.Builder
			s := Settings{Listen: []string{anyPort}, LoginFile: "login", Log: zerolog.New(&log)}
			if test.isRejected {
				_, err := Listen(t.Context(), s, nil)
				require.ErrorContains(t, err, "may have chosen the password")
				s.PasswordFile = "login.local-password"
			}

			require.Equal(t, []string{"the-local-password"}, mustListen(t, s).Clients[0].Passwords)
			require.Contains(t, log.String(), test.warning)
			require.Equal(t, test.warning == "", log.Len() == 0)
		})
	}
}

func TestListen_OmitsPassword(t *testing.T) {
	for name, s := range map[string]Settings{
		"unencrypted cluster": {Listen: []string{"localhost:0"}},
		"on request":          {Listen: []string{anyPort}, LoginFile: "shop.login", NoPassword: true},
		"Unix socket":         {Listen: []string{"unix://" + socketPath(t)}, LoginFile: "shop.login"},
	} {
		sockets := mustListen(t, s)
		require.Empty(t, sockets.PasswordFile, name)
		require.Empty(t, sockets.Clients[0].Passwords, name)
	}
}

func TestListen_ReplacesOnlyStaleSocket(t *testing.T) {
	path := socketPath(t)
	s := Settings{Listen: []string{path}}

	running := listenDirectly(t, "unix", path)
	_, err := Listen(t.Context(), s, nil)
	require.ErrorContains(t, err, "address already in use")

	running.(*net.UnixListener).SetUnlinkOnClose(false)
	require.NoError(t, running.Close())
	require.True(t, mustListen(t, s).Clients[0].IsUnix())
	requireMode(t, 0o660, path)
}

func TestListen_ChecksInheritedSockets(t *testing.T) {
	tcp := listenDirectly(t, "tcp", anyPort)
	sockets := mustListen(t, Settings{LoginFile: filepath.Join(t.TempDir(), "shop.login")}, tcp)
	require.Len(t, sockets.Clients, 1, "it replaces the default address")
	require.Equal(t, tcp.Addr().String(), sockets.Clients[0].Address)
	require.NotEmpty(t, sockets.Clients[0].Passwords)

	path := socketPath(t)
	unix := listenDirectly(t, "unix", path)
	require.NoError(t, os.Chmod(path, 0o666))
	_, err := Listen(t.Context(), Settings{}, []net.Listener{unix})
	require.ErrorContains(t, err, "SocketMode=0660")
}

func TestListen_UsesInitialPasswordOnlyOnce(t *testing.T) {
	s := Settings{Listen: []string{"127.0.0.1:0"}, LoginFile: filepath.Join(t.TempDir(), "login")}
	for _, password := range []string{"the-first-password", "the-second-password"} {
		s.InitialPassword = password
		require.Equal(t, []string{"the-first-password"}, mustListen(t, s).Clients[0].Passwords)
	}
}
