package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"
)

// runResult holds the exit code and output of a program.
type runResult struct {
	code           int
	stdout, stderr string
}

// client runs the CLI against the monitor, with a timeout long enough for a busy host.
func (f *fixture) client(args ...string) runResult {
	f.t.Helper()
	if !slices.Contains(args, "--timeout") {
		args = append([]string{"--timeout", requestTimeout.String()}, args...)
	}
	return f.run(binaries.Client, append([]string{"--monitor", f.MonitorURL()[len("http://"):]}, args...)...)
}

func (f *fixture) run(program string, args ...string) runResult {
	f.t.Helper()
	cmd := exec.CommandContext(f.t.Context(), program, args...)
	// A daemon would warn about test variables such as UNDERSTUDY_ALL.
	env := slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "UNDERSTUDY_") })
	cmd.Env = slices.Concat(env, []string{"UNDERSTUDY_SECRET_FILE=" + f.SecretFile()})
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	err := cmd.Run()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		require.NoError(f.t, err)
	}
	return runResult{cmd.ProcessState.ExitCode(), stdout.String(), stderr.String()}
}

// state reads a replica's contents through the CLI.
func (f *fixture) state(target string) map[string]string {
	f.t.Helper()
	return f.parse(f.client("-get-state", target))
}

// parse decodes a map printed by the CLI.
func (f *fixture) parse(o runResult) map[string]string {
	f.t.Helper()
	require.Zero(f.t, o.code, o.stderr)
	var m map[string]string
	require.NoError(f.t, json.Unmarshal([]byte(o.stdout), &m))
	return m
}
