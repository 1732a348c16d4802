package container

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/markdown"
)

// The upgrade is between two builds of the current source.
const oldVersion, newVersion = "0.1.0", "0.1.1"

// dirVariable passes the test directory to the process inside the namespaces.
const dirVariable = "CONTAINER_TEST_DIR"

// Podman's default ulimits exceed what some hosts allow.
const containersConf = `[containers]
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
`

const storageConf = `[storage]
driver = "vfs"
runroot = "/run/test/state"
graphroot = "/run/test/storage"
`

// runIsolated builds the packages and re-executes the test in new network, mount and PID namespaces, so that Podman
// cannot modify the host's firewall or images.
func runIsolated(t *testing.T) {
	t.Helper()
	require.Zero(t, os.Geteuid(), "the test needs root")
	for _, program := range []string{"podman", "podman-compose", "runc", "iptables", "ip", "curl"} {
		_, err := exec.LookPath(program)
		require.NoError(t, err, "CONTRIBUTING.md names the packages")
	}
	dir := t.TempDir()
	repository := host{t, "../../.."}
	for _, version := range []string{oldVersion, newVersion} {
		repository.sh("go run ./deploy/package -arch " + runtime.GOARCH + " -version " + version + " -out " + dir + "/dist")
	}
	repository.sh("cp --parents deploy/container/Containerfile deploy/container/compose*.yaml " + dir)
	conf, storage := filepath.Join(dir, "containers.conf"), filepath.Join(dir, "storage.conf")
	require.NoError(t, os.WriteFile(storage, []byte(storageConf), 0o600))
	require.NoError(t, os.WriteFile(conf, []byte(containersConf), 0o600))

	// The shell remains PID 1 to reap Podman's daemons.
	const script = `for d in /run /dev/shm /var/lib /etc/cni; do mount -t tmpfs none $d; done; ip link set lo up; "$@"; exit`
	cmd := exec.CommandContext(t.Context(), "unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
		"bash", "-ec", script, "bash", os.Args[0], "-test.v", "-test.timeout=15m", "-test.run=^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), dirVariable+"="+dir, "CONTAINERS_CONF="+conf, "CONTAINERS_STORAGE_CONF="+storage)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	require.NoError(t, cmd.Run())
}

// host runs commands in a directory.
type host struct {
	t   *testing.T
	dir string
}

// sh runs script and returns its output. Every command must succeed.
func (h host) sh(script string) string {
	h.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute) // also used during cleanup
	defer cancel()
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, "sh", "-ec", script)
	cmd.Dir, cmd.Stderr = h.dir, &stderr
	text, err := cmd.Output()
	require.NoError(h.t, err, "%s\n%s%s", script, text, &stderr)
	return strings.TrimSpace(string(text))
}

// runDocBlock runs the first code block under a heading in deploy/container/README.md. replace lists old, new string pairs.
func (h host) runDocBlock(heading string, replace ...string) {
	h.t.Helper()
	page, err := os.ReadFile("../../../deploy/container/README.md")
	require.NoError(h.t, err)

	blocks := markdown.Blocks(markdown.Section(h.t, string(page), heading))
	require.NotEmpty(h.t, blocks, "the page has no commands below %q", heading)
	h.sh(strings.NewReplacer(replace...).Replace(blocks[0].Text))
}
