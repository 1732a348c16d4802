package redis

import (
	"bufio"
	"fmt"
	"net"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
)

// redisVersion returns the version of the first redis-server in the PATH, under the conditions of [requireProgram].
//
// A test that needs another version skips even in CI, because .ci/install can offer only Debian's without micromamba.
func redisVersion(t *testing.T) (major, minor int) {
	t.Helper()
	requireProgram(t, "redis-server")
	output, err := exec.CommandContext(t.Context(), "redis-server", "--version").Output()
	require.NoError(t, err)

	_, version, _ := strings.Cut(string(output), " v=")
	_, err = fmt.Sscanf(version, "%d.%d", &major, &minor)
	require.NoError(t, err, "redis-server --version: %s", output)
	return major, minor
}

// requireRedis7 skips the test unless Redis is at least as recent as that of Debian 12.
func requireRedis7(t *testing.T) {
	t.Helper()
	if major, minor := redisVersion(t); major < 7 {
		t.Skipf("the test needs Redis 7.0 or later (conda-forge: redis-server=8.8), but found %d.%d", major, minor)
	}
}

// requireReferenceRedis skips the test unless Redis has the version whose details we follow. Others word some errors differently.
func requireReferenceRedis(t *testing.T) {
	t.Helper()
	if major, minor := redisVersion(t); major != 8 || minor != 8 {
		t.Skipf("the comparison needs Redis 8.8 (conda-forge: redis-server=8.8), but found %d.%d", major, minor)
	}
}

// startReferenceRedis starts a Redis for the comparison of replies. The caller must have called [requireReferenceRedis],
// because Redis 7.0 rejects some of these options.
func startReferenceRedis(t *testing.T) (address string) {
	// Timeouts must expire promptly, and long elements must not change the order of a collection or the steps of a scan.
	return startRedis(t, "--locale-collate", "C", "--hz", "500", "--stream-node-max-bytes", "0",
		"--hash-max-listpack-value", "8192", "--set-max-listpack-value", "8192", "--zset-max-listpack-value", "8192")
}

// startRedis starts a Redis without persistence. It adds only options that every version accepts.
func startRedis(t *testing.T, flags ...string) (address string) {
	return startServer(t, "redis-server", flags...)
}

// startServer is like startRedis for any program with the options of redis-server.
func startServer(t *testing.T, program string, flags ...string) (address string) {
	addresses, err := cluster.FreeAddresses(t.Context(), 1)
	require.NoError(t, err)
	host, port, err := net.SplitHostPort(addresses[0])
	require.NoError(t, err)

	server := exec.CommandContext(t.Context(), program, "--bind", host, "--port", port, "--save", "")
	server.Args = append(server.Args, flags...)
	server.Dir = t.TempDir()
	log, err := server.StdoutPipe()
	require.NoError(t, err)
	server.Stderr = server.Stdout // Redis reports an invalid option there.
	require.NoError(t, server.Start())
	t.Cleanup(func() { _ = server.Wait() }) // The context has killed it.

	var lines []string
	for scanner := bufio.NewScanner(log); scanner.Scan(); {
		if strings.Contains(scanner.Text(), "Ready to accept connections") {
			return addresses[0]
		}
		lines = append(lines, scanner.Text())
	}
	require.FailNow(t, program+" failed to start", strings.Join(lines, "\n"))
	return ""
}
