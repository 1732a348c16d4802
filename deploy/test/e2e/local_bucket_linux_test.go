package e2e

import (
	"encoding/json"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/markdown"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// TestLauncher_SurvivesHostLossWithWitness follows deploy/README.md, and then restarts the launcher in the same
// directory.
func TestLauncher_SurvivesHostLossWithWitness(t *testing.T) {
	testsize.FullOnly(t)
	requireFixedPorts(t)
	t.Parallel()
	blocks := markdown.Blocks(document(t, "deploy/README.md"))
	require.Len(t, blocks, 2)
	command, atStart, _ := strings.Cut(strings.TrimPrefix(blocks[0].Text, "$ "), "\n")
	// Disable respawning, because the failover may take more than three seconds on a busy host.
	command += " -port 8180 -respawn 0 -dir " + t.TempDir()
	user := openShell(t, root, (*exec.Cmd).Start)
	user.run(t, `alias client='"`+binaries.Client+`" --monitor 127.0.0.1:8190 --timeout `+requestTimeout.String()+"'")

	isWritten := false
	t.Run("a machine fails", func(t *testing.T) {
		paused := watchForPauses(t)
		launcher := openTerminal(t, command)
		launcher.awaitLinesWithAnyID(t, atStart)
		user.stabilize(t)
		user.check(t, launcher.awaitMatch(t, `(kill -9 \d+ \d+) +# the machine of m1 and app1`)[1], "")
		user.awaitSecondMachine(t, paused)
		launcher.awaitLinesWithAnyID(t, blocks[1].Text)
		user.check(t, "client put name Grace", `set "name" at revision 2, replicas: 1`+"\n")
		require.NotContains(t, launcher.text(t), "request failed")
		isWritten = true
	})
	if !isWritten {
		return
	}
	t.Run("restart", func(t *testing.T) {
		launcher := openTerminal(t, command)
		launcher.awaitLinesWithAnyID(t, atStart)
		user.check(t, "client get name", "Grace\n")
	})
}

// awaitLinesWithAnyID is like [terminalWindow.awaitLines], but "…" also matches the rest of a quoted string.
func (w *terminalWindow) awaitLinesWithAnyID(t *testing.T, lines string) {
	t.Helper()
	for line := range strings.Lines(lines) {
		w.awaitMatch(t, `(?m)^`+strings.ReplaceAll(outputPattern(line), "…", `[^"]*`))
	}
}

// awaitSecondMachine waits until app2 serves, after the loss of m1 and app1.
func (s shell) awaitSecondMachine(t *testing.T, paused func() bool) {
	t.Helper()
	for end := time.Now().Add(awaitTimeout); ; time.Sleep(200 * time.Millisecond) {
		out := s.run(t, "client status -o json 2>/dev/null")
		var status wire.Cluster
		if json.Unmarshal([]byte(out), &status) == nil && servesWithout(t, status, "m1", "app1", paused()) {
			return
		}
		require.False(t, time.Now().After(end), "the second host is not serving: %s", out)
	}
}

// servesWithout reports whether the surviving host serves without the lost monitor and node. If the host paused, one of
// those may have been the only in-sync member just before the loss. The survivor must then wait for it, so the test is
// skipped.
func servesWithout(t *testing.T, status wire.Cluster, monitor, node string, paused bool) bool {
	t.Helper()
	if len(status.Maps) == 0 {
		return false
	}
	m, bucket := status.Maps[0], status.Monitors[len(status.Monitors)-1]
	if slices.Equal(m.InSync, []string{node}) || slices.Equal(bucket.InSync, []string{monitor}) {
		require.True(t, paused, "%s or %s was the only in-sync replica, although the host did not pause", monitor, node)
		t.Skipf("the host paused, and %s or %s was the only in-sync replica", monitor, node)
	}
	return status.Leader != "" && status.Leader != monitor && m.Serving && !slices.Contains(m.InSync, node)
}
