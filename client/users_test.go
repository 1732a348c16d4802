package main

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
			UserRequest: wire.UserRequest{Name: "ann", Permission: protocol.PermWrite, Map: "orders"}, Passwords: 1,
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

func TestUser_ValidatesCredentialFlags(t *testing.T) {
	password := filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(password, []byte("ann.secret\n"), 0o600))
	for _, c := range []struct {
		wantText string
		args     []string
	}{
		{`"" is not a valid permission`, []string{"user", "add", "ann"}},
		{"choose another name", []string{"user", "add", "root", "--can", "read"}},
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
