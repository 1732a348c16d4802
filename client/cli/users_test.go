package cli

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestUser_AddsRemovesAndLists(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("POST /v1/users", wire.UserResponse{Name: "ann", Password: "ann.secret"})
	f.on("DELETE /v1/users/ann", wire.UserResponse{Name: "ann", Unconfirmed: []string{"app2"}})
	f.on("GET /v1/users", wire.Users{
		Users: []wire.UserStatus{{
			Name: "ann", Grants: []protocol.GrantStatus{{Permission: protocol.PermWrite, Map: "orders"}}, Passwords: 1,
		}},
	})
	got := f.run(t, "user", "add", "ann", "--can", "write", "--map", "orders")
	require.Zero(t, got.code, got.stderr)
	require.Equal(t, "ann.secret\n", got.stdout, "stdout contains only the password")
	got = f.run(t, "user", "remove", "ann")
	require.Empty(t, got.stdout)
	require.Contains(t, got.stderr, "app2 did not confirm the change")
	require.Regexp(t, `(?s)^USER .*\nann +write +orders +1`, f.run(t, "user", "list").stdout)
}

func TestUser_PrintsAccessBeforeAndAfter(t *testing.T) {
	grants := []protocol.GrantStatus{
		{Permission: protocol.PermRead, Map: protocol.AllMaps},
		{Permission: protocol.PermWrite, Map: "orders", Deleted: true},
	}
	f := newFakeMonitor(t)
	f.on("PUT /v1/users/ann/grants/*", wire.GrantResponse{After: grants[:1]})
	f.on("DELETE /v1/users/ann/grants/orders", wire.GrantResponse{Before: grants, After: grants[:1], Unconfirmed: []string{"app2"}})
	f.on("GET /v1/users", wire.Users{Users: []wire.UserStatus{{Name: "ann", Grants: grants}, {Name: "bob"}}})

	got := f.run(t, "user", "grant", "ann", "--can", "read", "--all-maps")
	require.Equal(t, result{stdout: "before: no access\nafter:  read permission for all maps\n"}, got)

	got = f.run(t, "user", "revoke", "ann", "--map", "orders")
	require.Contains(t, got.stdout, "before: read permission for all maps, write permission for map orders (deleted)\n")
	require.Contains(t, got.stderr, "app2 did not confirm the change")

	require.Regexp(t, `ann +read +all maps .*\nann +write +orders \(deleted\) .*\nbob +none `, f.run(t, "user", "list").stdout)
}

func TestUser_ValidatesCredentialFlags(t *testing.T) {
	password := filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(password, []byte("ann.secret\n"), 0o600))
	for _, c := range []struct {
		wantText string
		args     []string
	}{
		{"the permission is missing: add --can", []string{"user", "add", "ann"}},
		{`"rw" is not a valid permission`, []string{"user", "add", "ann", "--can", "rw"}},
		{"choose another name", []string{"user", "add", "root", "--can", "read"}},
		{"not a valid map name", []string{"user", "add", "ann", "--can", "read", "--map="}},
		{"not a valid map name", []string{"user", "grant", "ann", "--can", "read", "--map="}},
		{"not a valid map name", []string{"user", "grant", "ann", "--can", "read", "--map=*"}},
		{"exactly one of", []string{"user", "grant", "ann", "--can", "read"}},
		{"exactly one of", []string{"user", "grant", "ann", "--can", "read", "--all-maps=false"}},
		{"exactly one of", []string{"user", "revoke", "ann", "--map", "orders", "--all-maps"}},
		{"whole cluster", []string{"user", "grant", "ann", "--can", "admin", "--map", "orders"}},
		{"unknown flag", []string{"user", "list", "--can", "read"}},
		{"--user requires --password-file", []string{"status", "--user", "ann"}},
		{"require --user", []string{"status", "--password-file", password}},
		{"mutually exclusive", []string{"status", "--user", "ann", "--password-file", password, "--secret-file", "secret"}},
	} {
		got := run(t, "", c.args...)
		require.Equal(t, problem.ExitUsage, got.code)
		require.Contains(t, got.stderr, c.wantText)
	}
	got := run(t, "", "status", "--user", "ann", "--password-file", password, "--ca-file", password)
	require.Equal(t, problem.ExitFailed, got.code)
	require.Contains(t, got.stderr, "contains no certificate")
	require.NotContains(t, got.stderr, "secret")
}
