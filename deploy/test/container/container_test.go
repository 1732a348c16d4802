package container

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/pkg/understudy"
)

func TestContainers_SurviveFaultsAndUpgrade(t *testing.T) {
	build.DependOnSources(t)
	if os.Getenv("UNDERSTUDY_CONTAINERS") == "" {
		t.Skip("set UNDERSTUDY_CONTAINERS=1: it needs root and Podman, and takes minutes")
	}
	root := host{t, os.Getenv(dirVariable)}
	if root.dir == "" {
		runIsolated(t)
		return
	}
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(root.sh(`podman ps -a; for c in $(podman ps -aq); do echo; podman logs --tail 40 $c 2>&1; done`))
		}
		root.sh("podman rm -af -t 0") // avoid leaking cgroups
	})
	for tag, version := range map[string]string{":latest": oldVersion, ":next": newVersion} {
		root.runDocBlock("Build the image", "go run ./deploy/package", "", ":latest", tag, "$version", version)
	}
	root.sh("grep -q ^github.com/hashicorp/raft@ $(podman image mount understudy)/usr/share/doc/understudy/copyright")

	root.runDocBlock("Start the containers")
	h := host{t, filepath.Join(root.dir, "deploy/container")}
	c := connect(h, "127.0.0.1:8080", "127.0.0.1:8081", "127.0.0.1:8082")
	c.awaitHealthy()
	c.use()
	c.checkSecurity()
	c.useProxy()
	c.recreate(c.primary())
	c.loseMonitor()
	c.losePrimary() // the new monitor must discover the new node
	c.swapAddresses()
	c.upgrade()

	require.Contains(t, h.sh("! podman exec understudy-m1 understudy -kill-primary 2>&1"), "--allow-kill")
	h.runDocBlock("Try a failover")

	h.sh("podman-compose down; for i in 1 2 3; do ip addr add 10.0.0.$i/32 dev lo; done")
	h.runDocBlock("Run on three hosts")
	c = connect(h, "10.0.0.3:8080", "10.0.0.1:8080", "10.0.0.2:8080")
	primary := c.primary()
	c.underLoad("kill the primary behind a published port", other(primary), func(served func()) {
		c.sh("podman stop -t 0 " + primary)
		served()
		c.sh("podman start " + primary)
	})
}

// use writes with curl, and reads from a container and through the library, which cannot resolve the primary's host
// name here.
func (c *composeCluster) use() {
	c.runDocBlock("Connect to the containers")
	require.Equal(c.t, "Ada", c.sh("podman exec understudy-app1 understudy --monitor app2:8080 get name"))
	client, err := understudy.Open(understudy.Options{
		Monitors: []string{"127.0.0.1:8080"}, User: "shop", Password: c.sh("cat password"), CAFile: filepath.Join(c.dir, "ca.pem"),
	})
	require.NoError(c.t, err)
	defer client.Close()
	entry, err := client.Get(c.t.Context(), "name")
	require.NoError(c.t, err)
	require.Equal(c.t, "Ada", string(entry.Value))
}

// useProxy adds the proxy, which must be healthy exactly while it can read its map, and then removes it.
func (c *composeCluster) useProxy() {
	const awaitProxy = "timeout 60 sh -c 'until podman healthcheck run understudy-proxy; do sleep 1; done'"

	c.runDocBlock("Add a proxy")
	c.sh(awaitProxy)
	password := c.sh("sed -n 's/^#local-proxy.*password=//p' logins/app.login")
	require.Equal(c.t, "1", c.sh("curl -fsS -m 15 -u app:"+password+" -X POST 'http://127.0.0.1:7379/v1/kv/n?increment=1'"))

	standby := container(other(c.primary()))
	c.sh("podman stop " + standby)
	c.sh(awaitProxy)
	c.sh("podman start " + standby)
	c.awaitHealthy()

	c.sh("podman exec understudy-m1 understudy map delete app --yes app")
	c.sh("timeout 60 sh -c 'while podman healthcheck run understudy-proxy; do sleep 1; done'")
	c.sh("podman rm -f understudy-proxy; podman exec understudy-m1 understudy user remove app")
}

// awaitHealthy runs each container's health check until it passes. Podman does not run health checks without systemd.
func (c *composeCluster) awaitHealthy() {
	for service := range c.published {
		c.sh("timeout 60 sh -c 'until podman healthcheck run " + container(service) + "; do sleep 1; done'")
	}
}

func (c *composeCluster) checkSecurity() {
	require.Equal(c.t, "401", c.sh("curl -so /dev/null -w '%{http_code}' --cacert ca.pem https://localhost:8081/v1/kv/name"))
	require.NotContains(c.t, c.sh("curl -s --oauth2-bearer $(cat password) http://localhost:8081/v1/kv/name || true"), "Ada")
	require.Contains(c.t, c.sh("grep Uid /proc/$(podman inspect -f '{{.State.Pid}}' "+container("app1")+")/status"), "65532")
	image := "localhost/understudy:latest"
	require.Equal(c.t, "65532", c.sh("stat -c %u $(podman image mount "+image+")/data"))
	rejection := c.sh("! podman run --rm --timeout 30 " + image + " understudy-monitor -advertise m:8080 2>&1")
	require.Contains(c.t, rejection, "-secret-file", "the image does not start without a secret")
}

// survivor returns a service that keeps running while the given one is replaced.
func survivor(service string) string {
	if service == "m1" {
		return "app1"
	}
	return "m1"
}

func (c *composeCluster) recreate(service string) {
	before := c.ip(service)
	c.underLoad("recreate "+service+" at another address", survivor(service), func(func()) {
		c.runDocBlock("Upgrade the containers", "app1", service, ":next", ":latest")
	})
	require.NotEqual(c.t, before, c.ip(service))
}

func (c *composeCluster) loseMonitor() {
	before := c.ip("m1")
	c.underLoad("lose m1", "app1", func(served func()) {
		c.lose("m1", served)
		c.sh("podman-compose up -d m1")
	})
	require.NotEqual(c.t, before, c.ip("m1"))
}

// lose disconnects a container before removing it, so that no connection is closed.
func (c *composeCluster) lose(service string, served func()) {
	c.sh("podman network disconnect container_default " + container(service))
	served()
	c.sh("podman rm -f -t 0 " + container(service))
}

func (c *composeCluster) losePrimary() {
	lost := c.primary()
	c.underLoad("lose "+lost+" and its volume", other(lost), func(served func()) {
		c.lose(lost, served)
		c.sh("podman volume rm container_" + lost)
		c.sh("podman-compose up -d " + lost)
	})
	c.sh("podman exec " + container("m1") + " understudy switchover --to " + lost)
	c.requireNoLostWrites()
}

// swapAddresses kills both nodes and restarts them with their IP addresses swapped, while the monitor still has the old
// ones.
func (c *composeCluster) swapAddresses() {
	swapped := map[string]string{"app1": c.ip("app2"), "app2": c.ip("app1")}
	c.sh("podman stop -t 0 " + container("app1") + " " + container("app2"))
	for node, ip := range swapped {
		c.sh("podman network disconnect container_default " + container(node))
		c.sh("podman network connect --alias " + node + " --ip " + ip + " container_default " + container(node))
		c.sh("podman start " + container(node))
		require.Equal(c.t, ip, c.ip(node))
	}
	c.requireNoLostWrites()
}

func (c *composeCluster) upgrade() {
	runs := func(service, version string) {
		metrics, _ := c.get(service, "/metrics")
		require.Regexp(c.t, `understudy_build_info\{.*version="`+version+`"`, string(metrics), service)
	}
	first := c.primary()
	for _, service := range []string{first, other(first), "m1"} {
		runs(service, oldVersion)
		c.underLoad("upgrade "+service, survivor(service), func(func()) {
			c.runDocBlock("Upgrade the containers", "app1", service)
		})
		runs(service, newVersion)
		c.awaitHealthy()
	}
	// Both images support the same feature level.
	require.Contains(c.t, c.sh("podman exec understudy-m1 understudy cluster finish-upgrade"), "no upgrade to finish")
}
