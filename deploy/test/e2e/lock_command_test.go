package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/netns"
)

// clientProcess is a CLI process running in the background, in its own process group.
type clientProcess struct {
	*exec.Cmd
	cluster *fixture
	out     string // file with the combined output of the CLI and its command
}

// command starts the CLI with a shell command line to run. A nil host means the local host.
func (f *fixture) command(host *netns.Host, line string, args ...string) *clientProcess {
	f.t.Helper()
	if runtime.GOOS != "linux" {
		f.t.Skip("the client runs commands on Linux only")
	}
	return f.background(host, append(args, "--", "sh", "-c", line)...)
}

// background starts the CLI on host, or locally if host is nil. It passes the cluster secret unless args contain
// --user.
func (f *fixture) background(host *netns.Host, args ...string) *clientProcess {
	f.t.Helper()
	args = append([]string{"--monitor", strings.ReplaceAll(strings.Join(f.MonitorURLs(), ","), "http://", ""), "--timeout", requestTimeout.String()}, args...)
	c := &clientProcess{exec.CommandContext(f.t.Context(), binaries.Client, args...), f, filepath.Join(f.t.TempDir(), "out")}
	out, err := os.Create(c.out)
	require.NoError(f.t, err)
	defer out.Close()
	c.Stdout, c.Stderr = out, out
	if !slices.Contains(args, "--user") {
		c.Env = append(os.Environ(), "UNDERSTUDY_SECRET_FILE="+f.SecretFile())
	}
	c.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if host == nil {
		require.NoError(f.t, c.Start())
	} else {
		require.NoError(f.t, host.Start(c.Cmd))
	}
	f.t.Cleanup(func() { c.wait() })
	return c
}

func (c *clientProcess) printed() string {
	text, err := os.ReadFile(c.out)
	require.NoError(c.cluster.t, err)
	return string(text)
}

func (c *clientProcess) await(text string) *clientProcess {
	c.cluster.t.Helper()
	c.cluster.await("the client prints "+text, func() bool { return strings.Contains(c.printed(), text) })
	return c
}

// role returns the role most recently printed by printRole.
func (c *clientProcess) role() string {
	runs := strings.Split(c.printed(), "ROLE=")
	role, _, _ := strings.Cut(runs[len(runs)-1], "\n")
	return role
}

func (c *clientProcess) awaitRole(role string) {
	c.cluster.t.Helper()
	c.cluster.await("the command runs for the role "+role, func() bool { return c.role() == role })
}

const printRole = "echo ROLE=$UNDERSTUDY_ROLE"

func (c *clientProcess) wait() int {
	_ = c.Wait() // ProcessState has the result
	return c.ProcessState.ExitCode()
}

// unkillableScript returns a script that spawns a process in a new session. The process ignores SIGTERM and holds an
// flock on file until it exits.
func unkillableScript(file string) string {
	return `(trap '' TERM; setsid flock ` + file + ` sh -c 'echo running; sleep 100' &); sleep 100`
}

func TestLockCommand_StopsBeforeNextHolderStarts(t *testing.T) {
	f := startCluster(t, withNamespaces)
	isolatedHost, err := f.net.Add("apart")
	require.NoError(t, err)
	faults := map[string]func(pid int) error{
		"cut":    func(int) error { return isolatedHost.SetUp(false) },
		"frozen": func(pid int) error { return syscall.Kill(-pid, syscall.SIGSTOP) }, // like Ctrl-Z
		"killed": func(pid int) error { return syscall.Kill(pid, syscall.SIGKILL) },
		"group":  func(pid int) error { return syscall.Kill(-pid, syscall.SIGKILL) },
	}
	holders, successors := map[string]*clientProcess{}, map[string]*clientProcess{}
	for name, fault := range faults {
		file, host := f.tempFile(name, ""), f.hosts["app1"]
		if name == "cut" {
			host = isolatedHost
		}
		holders[name] = f.command(host, unkillableScript(file), "lock", name, "--ttl", "8s").await("running")
		successors[name] = f.command(f.hosts["app2"], "flock -n "+file+" true", "lock", name).await("waiting for the lock")
		require.NoError(t, fault(holders[name].Process.Pid))
	}
	for name, next := range successors {
		require.Zero(t, next.wait(), "%s: %s", name, next.printed())
	}
	require.NoError(t, holders["frozen"].Process.Signal(syscall.SIGCONT))
	for _, name := range []string{"cut", "frozen"} {
		require.Equal(t, 3, holders[name].wait(), name)
		require.Contains(t, holders[name].printed(), "was lost")
	}
}

// An etcd client waits in the same lock queue. The test avoids SIGHUP, which all processes ignore under nohup.
func TestLockCommand_ForwardsSignalsAndExitCode(t *testing.T) {
	f := startCluster(t, withFlags(nil, []string{"-fsync", "none"})) // a release times out after 2 s
	holder := f.command(nil,
		`trap 'echo usr1' USR1; trap 'exit 9' TERM; sleep 100 & echo $UNDERSTUDY_LOCK_KEY running; until wait; do :; done`,
		"lock", "job", "--ttl", "1m").await("running")
	require.Equal(t, 4, f.command(nil, "true", "lock", "job", "--wait", "0").wait())
	waiter := f.command(nil, "true", "lock", "job").await("waiting")
	require.NoError(t, waiter.Process.Signal(syscall.SIGUSR1))
	require.Equal(t, 1, waiter.wait())

	require.NoError(t, holder.Process.Signal(syscall.SIGUSR1))
	holder.await("usr1")
	etcd := make(chan int, 1)
	go func() {
		status, _ := f.call(awaitTimeout, "POST", f.MonitorURL()+"/v3/lock/lock", `{"name":"am9i"}`)
		etcd <- status
	}()
	f.await("both are in the queue", func() bool {
		_, keys := f.call(requestTimeout, "GET", f.MonitorURL()+"/v1/kv?prefix=job/", "")
		return strings.Count(keys, `"job/`) == 2
	})
	require.Empty(t, etcd)
	require.NoError(t, holder.Process.Signal(syscall.SIGTERM))
	require.Equal(t, 9, holder.wait())
	require.Regexp(t, `^job/[0-9a-f]+ running\nusr1\n$`, holder.printed())
	require.Equal(t, 200, <-etcd)
	f.command(nil, "true", "lock", "job", "--wait", "0").await("an etcd client")
}

func TestOnRole_PartitionedNodeLosesRole(t *testing.T) {
	f := startCluster(t, shortExpiry, withNamespaces)
	commands := map[string]*clientProcess{}
	for _, name := range f.Nodes() {
		commands[name] = f.command(f.hosts[name], printRole, "node", "on-role", name)
	}
	awaitRoles := func() { // a busy host may cause additional failovers
		f.await("the commands have run for the primary and for the standby", func() bool {
			roles := []string{commands["app1"].role(), commands["app2"].role()}
			if f.mapStatus().Primary == "app2" {
				slices.Reverse(roles)
			}
			return slices.Equal(roles, []string{"primary", "standby"})
		})
	}
	awaitRoles()
	old, next := f.roles()
	f.net.SetBoth(old, "m1", cutLink)
	f.net.SetBoth(old, next, cutLink)
	f.awaitTakeover(next)
	commands[old].awaitRole("none")
	commands[next].awaitRole("primary")
	f.net.Heal()
	awaitRoles()
	f.roles()
	f.admin("switchover", "--to", old)
	require.Equal(t, runResult{stdout: old + " is already the primary\n"}, f.client("switchover", "--to", old))
	awaitRoles()
	require.NoError(t, commands[old].Process.Signal(syscall.SIGTERM))
	require.Zero(t, commands[old].wait())
}

// startLongRunningCommands starts one command under a lock and one under on-role. The returned function verifies that
// both are still running.
func (f *fixture) startLongRunningCommands() (verify func()) {
	holder := f.command(nil, "trap 'exit 9' TERM; echo running; sleep 1000 & wait", "lock", "across", "--ttl", "1m").await("running")
	asyncStandby := f.command(nil, printRole, "node", "on-role", "app1").await("ROLE=")
	return func() {
		f.t.Helper()
		f.await("the command has the role of app1", func() bool { return asyncStandby.role() == string(f.mapReport("app1").Role) })
		require.NoError(f.t, holder.Process.Signal(syscall.SIGTERM))
		require.Equal(f.t, 9, holder.wait(), holder.printed())
	}
}
