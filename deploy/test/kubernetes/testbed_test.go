package kubernetes

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/markdown"
	"understudy.example/pkg/transport/wire"
)

const (
	repository = "../../.."
	// dirVariable names the test bed's directory. It is set only for the process inside the test bed.
	dirVariable = "TESTBED"
	// cli runs the CLI as the guide does.
	cli = "kubectl exec understudy-monitor-0 -- understudy "
)

var programs = strings.Fields(`make podman containerd runc iptables conntrack ip busybox openssl curl etcd coredns minio
	age-keygen helm kubectl kubelet kube-proxy kube-apiserver kube-controller-manager kube-scheduler`)

// buildImage saves the output of make image under two tags. Podman's storage is private to the mount namespace.
const buildImage = `mount -t tmpfs none /var/lib
mount -t tmpfs none /run
export STORAGE_DRIVER=vfs
make image
image=$(podman images --format '{{.Repository}}:{{.Tag}}' localhost/understudy)
podman tag "$image" localhost/understudy:next
mkdir "$TESTBED/images" "$TESTBED/deploy"
podman save -o "$TESTBED/images/understudy.tar" "$image" localhost/understudy:next
go build -o "$TESTBED/client" ./client
cp -r deploy/helm deploy/test/kubernetes/testbed.sh "$TESTBED/deploy"`

// runInTestBed builds the image, and executes the calling test again on the test bed's control plane.
func runInTestBed(t *testing.T) {
	t.Helper()
	require.Zero(t, os.Geteuid(), "the test needs root")
	for _, program := range programs {
		_, err := exec.LookPath(program)
		require.NoError(t, err, "CONTRIBUTING.md names the packages")
	}

	testBed := t.TempDir()
	run := func(dir string, args ...string) error {
		cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
		cmd.Dir = dir
		cmd.Env = append(os.Environ(), dirVariable+"="+testBed)
		cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
		cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM} // so that it cleans up after a timeout
		return cmd.Run()
	}

	before := hostState(t)
	require.NoError(t, run(repository, "unshare", "--mount", "bash", "-ec", buildImage))
	err := run(".", "./testbed.sh", "run", os.Args[0], "-test.v", "-test.timeout=45m", "-test.failfast",
		"-test.run="+t.Name(), "-test.skip="+flag.Lookup("test.skip").Value.String())
	require.Equal(t, before, hostState(t), "the test bed changed the host")
	require.NoError(t, err)
}

// hostState returns the kernel settings that Kubernetes normally changes, and the cgroups that it could leave behind.
func hostState(t *testing.T) (state []string) {
	t.Helper()
	for setting := range strings.FieldsSeq(`vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops
		kernel/keys/root_maxkeys kernel/keys/root_maxbytes net/ipv4/ip_forward net/netfilter/nf_conntrack_max`) {
		value, err := os.ReadFile("/proc/sys/" + setting)
		state = append(state, fmt.Sprint(setting, "=", string(value), err))
	}

	require.NoError(t, filepath.WalkDir("/sys/fs/cgroup", func(path string, _ fs.DirEntry, _ error) error {
		if name := filepath.Base(path); strings.HasPrefix(name, "testbed-") || name == "kubepods" {
			state = append(state, path)
		}
		return nil
	}))
	return state
}

// command returns a shell script that runs in the test bed's directory.
func command(ctx context.Context, script string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, "bash", "-eo", "pipefail", "-c", script)
	cmd.Dir = os.Getenv(dirVariable)
	cmd.WaitDelay = time.Second
	return cmd
}

// sh runs script and returns its standard output. Every command must succeed.
func sh(t *testing.T, script string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 6*time.Minute) // also used during cleanup
	defer cancel()

	var stderr strings.Builder
	cmd := command(ctx, script)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	require.NoError(t, err, "%s\n%s%s", script, out, &stderr)
	return strings.TrimSpace(string(out))
}

// background runs a program until the test ends.
func background(t *testing.T, program string) {
	t.Helper()
	cmd := command(t.Context(), "exec "+program)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // It was killed.
}

// await retries a shell condition until it holds.
func await(t *testing.T, condition string) {
	t.Helper()
	sh(t, "while [ $SECONDS -lt 240 ]; do { "+condition+"; } &>/dev/null && exit; sleep 1; done; "+condition)
}

// awaitHealthy waits until all pods are current and ready, and a failover is possible.
func awaitHealthy(t *testing.T) {
	t.Helper()
	await(t, "kubectl rollout status statefulset --timeout=1m && "+cli+"health")
}

func status(t *testing.T) (cluster wire.Cluster) {
	t.Helper()
	require.NoError(t, json.Unmarshal([]byte(sh(t, cli+"status -o json")), &cluster))
	return cluster
}

// guide returns the shell and YAML blocks directly below a heading of the guide. The test bed has no Go, so the CLI is prebuilt.
func guide(t *testing.T, heading string) (blocks []string) {
	t.Helper()
	page, err := os.ReadFile(repository + "/deploy/helm/README.md")
	require.NoError(t, err)

	for _, block := range markdown.Blocks(markdown.Section(t, string(page), heading)) {
		if block.Language == "sh" || block.Language == "yaml" {
			blocks = append(blocks, strings.ReplaceAll(block.Text, "go run ./client", "./client"))
		}
	}
	require.NotEmpty(t, blocks, "the guide has no commands below %q", heading)
	return blocks
}

// follow runs all commands below a heading of the guide, and returns their output.
func follow(t *testing.T, heading string) string {
	t.Helper()
	return sh(t, strings.Join(guide(t, heading), "\n"))
}
