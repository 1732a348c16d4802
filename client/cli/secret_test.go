package cli

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

func TestNewSecret_YieldsCACertificate(t *testing.T) {
	a, b := run(t, "", "cluster", "new-secret"), run(t, "", "cluster", "new-secret")
	require.Zero(t, a.code)
	require.NotEqual(t, a.stdout, b.stdout)
	file := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(file, []byte(a.stdout+b.stdout), 0o600))
	got := run(t, "", "cluster", "ca", "--secret-file", file)
	require.Zero(t, got.code, got.stderr)
	require.Equal(t, 2, strings.Count(got.stdout, "BEGIN CERTIFICATE"))

	got = run(t, "", "cluster", "ca")
	require.Equal(t, problem.ExitUsage, got.code)
	require.Contains(t, got.stderr, "add --secret-file FILE")
	require.NoError(t, os.WriteFile(file, []byte("hunter2"), 0o600))
	for _, subcommand := range []string{"cluster ca", "status", "-get-state=name"} {
		got = run(t, "", append(strings.Fields(subcommand), "--secret-file", file)...)
		require.Equal(t, problem.ExitFailed, got.code)
		require.Contains(t, got.stderr, "generate one with understudy cluster new-secret")
		require.NotContains(t, got.stderr, "hunter2")
	}
}

// pipeWith returns the name of a file that can be read only once, like the shell's <(…).
func pipeWith(t *testing.T, text []byte) string {
	t.Helper()
	r, w, err := os.Pipe()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, r.Close()) })
	_, err = w.Write(text)
	require.NoError(t, errors.Join(err, w.Close()))
	return fmt.Sprint("/dev/fd/", r.Fd())
}

// This covers both the subcommands that use the admin API and those that use the client library.
func TestSecretFile_AuthenticatesCommands(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		file, other := filepath.Join(dir, "secret"), filepath.Join(dir, "other")
		for _, name := range []string{file, other} {
			require.NoError(t, os.WriteFile(name, []byte(secure.GenerateSecret()), 0o600))
		}
		keys, err := secure.Open(secure.Options{SecretFile: file, Self: access.Peer{Role: access.RoleMonitor, Name: "m1"}, Log: zerolog.Nop()})
		require.NoError(t, err)
		f := newUnstartedFakeMonitor(t, "m1:8080")
		f.stream("/v1/events", f.primaryEvent(t))
		f.on("GET /v1/status", wire.Cluster{Cluster: "c1", Leader: "m1"})
		f.serve(t, keys.Listen(f.listenInMemory(t), nil))

		require.Contains(t, f.run(t, "status", "-o", "wide", "--secret-file", file).stdout, "cluster c1")
		require.Zero(t, f.run(t, "put", "name", "Ada", "--secret-file", file).code)
		require.Equal(t, "Ada\n", f.run(t, "get", "name", "--secret-file", file).stdout)

		secret, err := os.ReadFile(file)
		require.NoError(t, err)
		require.Equal(t, result{stdout: "Ada\n"}, f.run(t, "get", "name", "--secret-file", pipeWith(t, secret)))

		got := f.run(t, "status", "--secret-file", other, "--timeout", "100ms")
		require.Equal(t, problem.ExitUnavailable, got.code)
		require.Contains(t, got.stderr, "peer has a different secret or is not an Understudy process")
		require.NotContains(t, got.stderr, "start a cluster")
		got = f.run(t, "status")
		require.Equal(t, problem.ExitRejected, got.code)
		require.Contains(t, got.stderr, "this port requires TLS and a login")
	})
}

// With "understudy cluster new-secret > secret", the shell creates a world-readable file.
func TestSecretOutput_MakesFilePrivate(t *testing.T) {
	for subcommand, want := range map[string]os.FileMode{"cluster new-secret": 0o600, "-help": 0o644} {
		name := filepath.Join(t.TempDir(), "secret")
		file, err := os.Create(name)
		require.NoError(t, err)
		require.NoError(t, file.Chmod(0o644))
		code := framework.Process{Args: strings.Fields(subcommand), Env: noEnv, Stdout: file, Stderr: io.Discard}.Run(t.Context(), Commands())
		require.Zero(t, code)
		info, err := file.Stat()
		require.NoError(t, err)
		require.NotZero(t, info.Size())
		require.Equal(t, want, info.Mode().Perm())
		require.NoError(t, file.Close())
	}
	for _, args := range [][]string{{"user", "add", "shop", "--can=read"}, {"user", "rotate", "shop"}} {
		in, err := parseWords(args, noEnv)
		require.NoError(t, err)
		require.True(t, in.Spec.PrintsSecret)
	}
}
