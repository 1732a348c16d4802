package e2e

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
)

const cgroupRoot = "/sys/fs/cgroup"

// cgroups runs each process of a cluster in its own cgroup, with a memory limit and no swap. It implements
// [cluster.Hosts].
type cgroups struct {
	files     cgroupFiles
	dirs      map[string]string // by process
	addresses map[string]string
}

// cgroupFiles holds the file names that differ between cgroup v1 and v2.
type cgroupFiles struct {
	limit, swap, events string
	swapIncludesMemory  bool
}

// newCgroups creates a cgroup for each process. It skips the test if that is not permitted.
func newCgroups(t *testing.T, bytes int64, processes ...string) *cgroups {
	t.Helper()
	parent, files, err := parentCgroup()
	if err != nil {
		t.Skipf("the memory of a process cannot be limited here: %v", err)
	}
	free, err := cluster.FreeAddresses(t.Context(), len(processes))
	require.NoError(t, err)
	c := &cgroups{files: files, dirs: map[string]string{}, addresses: map[string]string{}}
	for i, name := range processes {
		dir := filepath.Join(parent, fmt.Sprintf("understudy-%d-%s", os.Getpid(), name))
		if err := os.Mkdir(dir, 0o755); err != nil {
			t.Skipf("this test needs permission to create cgroups: %v", err)
		}
		t.Cleanup(func() { require.NoError(t, os.Remove(dir)) })
		limit, swap := strconv.FormatInt(bytes, 10), "0"
		if files.swapIncludesMemory {
			swap = limit
		}
		require.NoError(t, os.WriteFile(filepath.Join(dir, files.limit), []byte(limit), 0o644))
		_ = os.WriteFile(filepath.Join(dir, files.swap), []byte(swap), 0o644) // absent on kernels without swap
		c.dirs[name], c.addresses[name] = dir, free[i]
	}
	return c
}

// parentCgroup returns the cgroup under which to create new ones. In v1, that is the current process's cgroup. In v2, a
// cgroup that contains processes cannot limit its children, so it is the nearest ancestor that does.
func parentCgroup() (dir string, _ cgroupFiles, _ error) {
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", cgroupFiles{}, err
	}
	if v1 := regexp.MustCompile(`(?m)^\d+:memory:(.*)$`).FindSubmatch(own); v1 != nil {
		files := cgroupFiles{"memory.limit_in_bytes", "memory.memsw.limit_in_bytes", "memory.oom_control", true}
		return filepath.Join(cgroupRoot, "memory", string(v1[1])), files, nil
	}
	if v2 := regexp.MustCompile(`(?m)^0::(.*)$`).FindSubmatch(own); v2 != nil {
		for dir = filepath.Join(cgroupRoot, string(v2[1])); strings.HasPrefix(dir, cgroupRoot); dir = filepath.Dir(dir) {
			controllers, _ := os.ReadFile(filepath.Join(dir, "cgroup.subtree_control")) // empty on error
			if slices.Contains(strings.Fields(string(controllers)), "memory") {
				return dir, cgroupFiles{"memory.max", "memory.swap.max", "memory.events", false}, nil
			}
		}
	}
	return "", cgroupFiles{}, errors.New("no cgroup of this process has the controller for memory")
}

func (c *cgroups) Address(process string) string { return c.addresses[process] }

// Start has a shell join the cgroup and exec the program, so that the program sees its limit at startup.
func (c *cgroups) Start(process string, cmd *exec.Cmd) error {
	procs := filepath.Join(c.dirs[process], "cgroup.procs")
	cmd.Path, cmd.Args = "/bin/sh", append([]string{"sh", "-c", `echo $$ >"$0" && exec "$@"`, procs}, cmd.Args...)
	return cmd.Start()
}

// wasOOMKilled reports whether the process has ever been OOM-killed.
func (c *cgroups) wasOOMKilled(t *testing.T, process string) bool {
	t.Helper()
	events, err := os.ReadFile(filepath.Join(c.dirs[process], c.files.events))
	require.NoError(t, err)
	return regexp.MustCompile(`(?m)^oom_kill [1-9]`).Match(events)
}
