package cli

import (
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

func TestLoginFlags_ResolveAndConflict(t *testing.T) {
	for _, c := range []struct{ line, variables, reads, writes, wantText string }{
		{line: "get k --login a", variables: "UNDERSTUDY_LOGIN UNDERSTUDY_MONITOR UNDERSTUDY_USER", reads: "a"},
		{line: "get k", variables: "UNDERSTUDY_LOGIN", reads: "set"},
		{line: "user add u --can read", variables: "UNDERSTUDY_LOGIN", reads: "set"},
		{line: "user rotate u --write-login a", variables: "UNDERSTUDY_LOGIN", reads: "set", writes: "a"},
		{line: "user add u --can read --write-login a --secret-file s", writes: "a"},
		{line: "cluster ca --secret-file s", variables: "UNDERSTUDY_LOGIN"},
		{line: "get k --login a --monitor m:1", reads: "a"},
		{line: "get k --monitor m:1", variables: "UNDERSTUDY_LOGIN UNDERSTUDY_MONITOR", reads: "set"},
		{line: "get k", variables: "UNDERSTUDY_LOGIN UNDERSTUDY_MONITOR", wantText: "conflicts with UNDERSTUDY_MONITOR"},
		{line: "user add u --can read --write-login - -o json", wantText: "both use standard output"},
		{line: "get k --secret-file s", variables: "UNDERSTUDY_LOGIN", wantText: "conflicts with --secret-file"},
		{line: "get k", variables: "UNDERSTUDY_LOGIN UNDERSTUDY_CA_FILE", wantText: "conflicts with UNDERSTUDY_CA_FILE"},
		{line: "user add u --can read --write-login a --cert .", wantText: "mutually exclusive"},
		{line: "user add u --can read --write-login=", wantText: "missing login file name"},
		{line: "cluster new-secret --login a", wantText: "omit --login"},
	} {
		args, err := parseWords(strings.Fields(c.line), func(name string) string {
			if strings.Contains(c.variables, name) {
				return "set"
			}
			return ""
		})
		if c.wantText != "" {
			require.ErrorContains(t, err, c.wantText, c.line)
			continue
		}
		require.NoError(t, err, c.line)

		require.Equal(t, c.reads, args.Globals.LoginFile, c.line)
		require.Empty(t, args.Globals.User, c.line)
		if strings.HasPrefix(c.line, "user ") {
			requireField(t, args.Command, "credentials.loginFile", c.writes)
		}
	}
}

func TestLoginFile_MapDoesNotApplyToBackupsOrUsers(t *testing.T) {
	for line, want := range map[string]bool{
		"get k": true, "lock l -- true": true, "switchover": true,
		"backup save f": false, "backup restore f": false, "user add u --can read": false, "user revoke u --all-maps": false,
	} {
		args, err := parseWords(strings.Fields(line), func(string) string { return "" })
		require.NoError(t, err, line)
		require.Equal(t, want, args.Spec.MapName != nil, line)
	}
}

func TestLoginFile_IsWrittenAndRotated(t *testing.T) {
	dir := t.TempDir()
	secret, file := filepath.Join(t.TempDir(), "secret"), filepath.Join(dir, "shop.login")
	require.NoError(t, os.WriteFile(secret, []byte(secure.GenerateSecret()), 0o600))
	keys, err := secure.Open(secure.Options{SecretFile: secret, Self: access.Peer{Role: access.RoleMonitor}, Log: zerolog.Nop()})
	require.NoError(t, err)
	ln, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	first, _ := access.NewPassword("shop")
	second, _ := access.NewPassword("shop")
	foreign, _ := access.NewPassword("shop")
	f := newFakeMonitor(t)
	f.address = ln.Addr().String()
	f.stream("/v1/events", f.primaryEvent(t))
	srv := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, password, _ := r.BasicAuth(); password == foreign {
			httpx.WriteError(w, problem.Errorf(problem.Unauthenticated, "wrong"))
			return
		}
		f.ServeHTTP(w, r)
	})}
	go func() { _ = srv.Serve(keys.Listen(ln, nil)) }()
	defer srv.Close()

	// The monitor listed in the status is down, so data subcommands must fall back to the node.
	status := wire.Cluster{
		Cluster: "c1", Leader: "m1", Monitors: []wire.MonitorStatus{{Name: "m1", Address: "127.0.0.1:1", Reachable: true}},
		Nodes: []wire.NodeStatus{{Name: "app1", Address: f.address}, {Address: "far:1", Async: true}, {Address: "old:1", Removed: true}},
	}
	rejected := func(wantText string, args ...string) {
		t.Helper()
		before := len(f.requests())
		got := f.run(t, append(args, "--secret-file", secret)...)
		require.NotZero(t, got.code)
		require.Contains(t, got.stderr, wantText)
		require.NotContains(t, strings.Join(f.requests()[before:], "\n"), "POST")
	}
	written := func(password string, args ...string) *secure.LoginFile {
		t.Helper()
		got := f.run(t, append(args, "--secret-file", secret, "--write-login", file)...)
		require.Zero(t, got.code, got.stderr)
		require.NotContains(t, got.stdout+got.stderr, password)
		login, err := secure.ReadLoginFile(file)
		require.NoError(t, err)
		require.Equal(t, password, login.Password)
		return login
	}
	mode := func() os.FileMode {
		info, err := os.Stat(file)
		require.NoError(t, err)
		return info.Mode()
	}
	add := []string{"user", "add", "shop", "--can", "write"}
	f.on("GET /v1/users", wire.Users{})
	f.on("GET /v1/status", status)
	rejected("is unencrypted", append(add, "--write-login", file)...)
	status.Monitors[0].Encryption = &wire.Encryption{SecretIDs: append(keys.SecretIDs(), "newer")}
	f.on("GET /v1/status", status)
	rejected("every secret that m1 uses", append(add, "--write-login", file)...)
	status.Monitors[0].Encryption = keys.Status()
	f.on("GET /v1/status", status)
	rejected("cannot be written", append(add, "--write-login", filepath.Join(dir, "none", "shop.login"))...)
	rejected("not a regular file", append(add, "--write-login", dir)...)
	rejected("is not a valid login file", append(add, "--write-login", secret)...)
	require.NotZero(t, f.run(t, append(add, "--secret-file", secret, "--write-login", file)...).code, "the admin request fails")
	require.NoFileExists(t, file)

	f.on("POST /v1/users", wire.UserResponse{Name: "shop", Password: first})
	require.Equal(t, []string{"127.0.0.1:1", f.address}, written(first, add...).Addresses())
	require.Equal(t, os.FileMode(0o600), mode())
	require.Zero(t, run(t, "", "put", "name", "Ada", "--login", file).code)
	require.Equal(t, result{stdout: "Ada\n"}, run(t, "", "get", "name", "--login", file))

	f.on("GET /v1/users", wire.Users{Users: []wire.UserStatus{{Name: "shop"}}})
	f.on("POST /v1/users", wire.UserResponse{Name: "shop"})
	rejected("use understudy user rotate shop --write-login", append(add, "--write-login", file+"2")...)
	rejected("it belongs to user shop", "user", "rotate", "ann", "--write-login", file)
	status.Nodes = append(status.Nodes, wire.NodeStatus{Name: "new", Address: "127.0.0.1:2"})
	f.on("GET /v1/status", status)
	require.Equal(t, []string{f.address, "127.0.0.1:2"}, written(first, add...).Nodes)

	// The file's map applies unless another is given, including to the confirmation for deleting all keys.
	require.Equal(t, "orders", written(first, append(add, "--map", "orders")...).Map)
	require.NotZero(t, run(t, "", "get", "name", "--login", file, "--timeout", "50ms").code)
	require.Equal(t, result{stdout: "Ada\n"}, run(t, "", "get", "name", "--login", file, "--map", "default"))
	require.Contains(t, run(t, "", "delete", "", "--prefix", "--yes", "default", "--login", file).stderr, "confirm with --yes orders")

	// A refresh changes only the addresses, and sends only reads.
	want, err := secure.ReadLoginFile(file)
	require.NoError(t, err)
	want.Nodes = []string{f.address}
	status.Nodes = status.Nodes[:len(status.Nodes)-1]
	f.on("GET /v1/status", status)
	before := len(f.requests())
	require.Zero(t, f.run(t, "user", "refresh-login", file, "--secret-file", secret).code)
	require.NotRegexp(t, "POST|PUT|DELETE", strings.Join(f.requests()[before:], "\n"))
	refreshed, err := secure.ReadLoginFile(file)
	require.NoError(t, err)
	require.Equal(t, want, refreshed)
	rejected("no such file", "user", "refresh-login", file+"2")
	rejected("is not a valid login file", "user", "refresh-login", secret)

	shared := t.TempDir()
	require.NoError(t, os.Chmod(shared, 0o777))
	require.NoError(t, os.Link(file, shared+"/planted"))
	rejected("is a hard link", "user", "refresh-login", shared+"/planted")

	require.NoError(t, os.Chmod(file, 0o640))
	f.on("POST /v1/users/shop/password", wire.UserResponse{Name: "shop", Password: second})
	login := written(second, "user", "rotate", "shop", "-o", "json")
	require.Equal(t, os.FileMode(0o640), mode(), "the application's group can still read it")
	require.Equal(t, "orders", login.Map)
	require.NotZero(t, login.Proxy)
	require.Equal(t, want.Proxy, login.Proxy)
	for target, isLost := range map[string]bool{file: false, "-": true, filepath.Join(t.TempDir(), "new"): true} {
		got := f.run(t, "user", "rotate", "shop", "--secret-file", secret, "--write-login", target)
		require.Equal(t, isLost, strings.Contains(got.stderr, "another REDIS_URL"), target)
	}

	login.Password = foreign
	require.NoError(t, os.WriteFile(file, login.Text(), 0o600))
	rejected("not valid in this cluster", "user", "rotate", "shop", "--write-login", file)
	rejected("not valid in this cluster", "user", "refresh-login", file)
	left, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, left, 1, "no temporary file is left")
}

// The usual advice does not apply: an application machine must not start a monitor.
func TestLoginFile_AdvisesRegenerationIfUnreachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		t.Chdir(t.TempDir())
		const secret, file = "secret", "my shop.login"
		require.NoError(t, os.WriteFile(secret, []byte(secure.GenerateSecret()), 0o600))
		login := secure.LoginFile{User: "shop", Monitors: []string{"127.0.0.1:1"}}
		login.Password, _ = access.NewPassword(login.User)
		login.Authority = []byte(run(t, "", "cluster", "ca", "--secret-file", secret).stdout)
		require.NoError(t, os.WriteFile(file, login.Text(), 0o600))
		got := runOn(t, emptyNetwork(), "", "status", "--login", file, "--timeout", "50ms")
		require.Equal(t, problem.ExitUnavailable, got.code)
		require.Contains(t, got.stderr, "refresh-login 'my shop.login'")
		require.NotContains(t, got.stderr, "--monitor")
	})
}
