package e2e

import (
	"encoding/base64"
	"encoding/json"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/netns"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

const minioKeyID, minioSecret = "understudy", "the-secret-of-this-test"

// TestMinIOWitness_SurvivesLossOfEitherHost uses a bucket in a real object store, which also verifies request
// signatures, as the witness. It then fails each host in turn under load through the other.
func TestMinIOWitness_SurvivesLossOfEitherHost(t *testing.T) {
	testsize.FullOnly(t)
	requireMinIO(t)
	keyFile := filepath.Join(t.TempDir(), "key")
	useSecret := func(secret string) {
		require.NoError(t, os.WriteFile(keyFile, []byte(minioKeyID+"\n"+secret+"\n"), 0o600))
	}
	useSecret("a-wrong-secret")
	f := startCluster(t, twoHostsAndObjectStore, withFlags([]string{"-insecure", "-bucket-key-file", keyFile}, nil))
	store := f.startMinIO("votes")

	f.requireBucketRejected(store + "/votes/shop")
	useSecret(minioSecret)
	f.requireBucketRejected(store + "/missing/shop")
	o := f.client("monitor", "add", "vote", store+"/votes/shop") // Both monitors probe the store first.
	if o.code != 0 && f.paused() {
		t.Skipf("the host is too busy for the test of the store: %s", o.stderr)
	}
	require.Zero(t, o.code, o.stderr)

	f.loseMachine("1", "2")
	f.loseMachine("2", "1")
	require.Empty(t, f.observer.Violations())
}

// twoHostsAndObjectStore places m1 and app1 on host 1 and m2 and app2 on host 2, and adds the host "store". Without a
// virtual network, everything runs locally.
func twoHostsAndObjectStore(f *fixture, o *cluster.Options) {
	f.t.Helper()
	o.Monitors = 2
	if errNoNetwork != nil {
		return
	}
	network, err := netns.New()
	require.NoError(f.t, err)
	f.t.Cleanup(func() { require.NoError(f.t, network.Close()) })
	f.net, f.hosts = network, map[string]*netns.Host{}
	for _, name := range []string{"1", "2", "store"} {
		f.hosts[name], err = network.Add(name)
		require.NoError(f.t, err)
	}
	o.Hosts = sharedHostMap{hostMap{"m1": f.hosts["1"], "app1": f.hosts["1"], "m2": f.hosts["2"], "app2": f.hosts["2"]}}
	if !o.Secure {
		o.NodeFlags = append(o.NodeFlags, "-insecure")
	}
}

// sharedHostMap is a rack in which each monitor shares a host with a node and listens on a separate port.
type sharedHostMap struct{ hostMap }

func (s sharedHostMap) Address(process string) string {
	if strings.HasPrefix(process, "m") {
		return s.hostMap[process].Address() + ":8079"
	}
	return s.hostMap.Address(process)
}

// requireMinIO skips the test unless MinIO is installed.
func requireMinIO(t *testing.T) {
	t.Helper()
	if _, err := exec.LookPath("minio"); err != nil { // Unlike other tools, it is optional in CI.
		t.Skip("minio is not installed (conda-forge: package minio-server)")
	}
}

// startMinIO starts MinIO with one bucket, waits until it is ready, and returns its URL.
func (f *fixture) startMinIO(bucket string) string {
	f.t.Helper()
	address, begin := freeAddress(f.t), (*exec.Cmd).Start
	if host := f.hosts["store"]; host != nil {
		address, begin = host.Address()+":9000", host.Start
	}
	dataDir := f.DataDir("minio")
	require.NoError(f.t, os.MkdirAll(filepath.Join(dataDir, "data", bucket), 0o700)) // Each directory is a bucket.
	log, err := os.Create(f.LogFile("minio"))
	require.NoError(f.t, err)
	defer log.Close()
	minio := exec.CommandContext(f.t.Context(), "minio", "server", "--address", address, filepath.Join(dataDir, "data"))
	minio.Stdout, minio.Stderr = log, log
	minio.Env = []string{
		"HOME=" + dataDir, "MINIO_ROOT_USER=" + minioKeyID, "MINIO_ROOT_PASSWORD=" + minioSecret, "MINIO_BROWSER=off",
		"MINIO_UPDATE=off", "MINIO_CALLHOME_ENABLE=off", // It must not contact the internet.
		"MINIO_KMS_SECRET_KEY=backups:" + base64.StdEncoding.EncodeToString(make([]byte, 32)),
	}
	start(f.t, minio, begin)
	plain := &http.Client{Timeout: requestTimeout, Transport: &http.Transport{DisableKeepAlives: true}}
	f.awaitSlowly("MinIO is ready", func() bool {
		res, err := plain.Get("http://" + address + "/minio/health/cluster")
		return err == nil && res.Body.Close() == nil && res.StatusCode == http.StatusOK
	})
	return "http://" + address
}

// requireBucketRejected checks that the monitors reject a bucket without leaking the secret key in the error.
func (f *fixture) requireBucketRejected(url string) {
	f.t.Helper()
	o := f.client("monitor", "add", "vote", url)
	require.NotZero(f.t, o.code, o.stdout)
	if !f.paused() { // After a pause, the request may fail for lack of a leader.
		require.Contains(f.t, o.stderr, "bucket")
	}
	require.NotRegexp(f.t, "a-wrong-secret|"+minioSecret, o.stderr)
	f.t.Log(o.stderr)
	for _, monitor := range []string{"m1", "m2"} {
		require.Len(f.t, f.statusAt(monitor).Monitors, 2)
	}
}

// statusAt returns a monitor's cluster status, or the zero value if it does not respond.
func (f *fixture) statusAt(monitor string) (clusterStatus wire.Cluster) {
	f.t.Helper()
	if status, body := f.call(requestTimeout, http.MethodGet, f.URL(monitor)+wire.PathClusterStatus, ""); status == http.StatusOK {
		require.NoError(f.t, json.Unmarshal([]byte(body), &clusterStatus))
	}
	return clusterStatus
}

// loseMachine kills a host's monitor and node, and restarts them after the other host has taken over. No request to the
// surviving node may fail. With a virtual network, the links are cut first so that no connection is reset.
func (f *fixture) loseMachine(lost, other string) {
	f.t.Helper()
	load := f.startWritersVia([]string{f.URL("app" + other)}, lost+"/", 1)
	f.awaitBothMachines()
	if f.net != nil {
		f.net.SetBoth(lost, other, cutLink)
		f.net.SetBoth(lost, "store", cutLink)
	}
	f.kill("m"+lost, "app"+lost)
	var status wire.Cluster
	f.awaitSlowly("the surviving host serves", func() bool {
		status = f.statusAt("m" + other)
		return servesWithout(f.t, status, "m"+lost, "app"+lost, f.paused())
	})
	require.Equal(f.t, []string{"m" + other}, status.Monitors[2].InSync, "the monitors in the object")
	load.awaitWrites(20)
	if f.net != nil {
		f.net.Heal()
	}
	f.start("m"+lost, "app"+lost)
	f.awaitBothMachines()
	load.awaitWrites(20)
	f.t.Logf("machine %s lost: the longest write pause at the other was %s", lost, load.verify())
}

// awaitBothMachines waits until the cluster can tolerate the loss of either host.
func (f *fixture) awaitBothMachines() {
	f.t.Helper()
	f.awaitSlowly("either machine may fail", func() bool {
		return cluster.Diagnose(f.statusAt("m1"), 2) == "" && cluster.Diagnose(f.statusAt("m2"), 2) == ""
	})
}

// awaitSlowly is like [fixture.await], but polls less often, for slow conditions that are expensive to check.
func (f *fixture) awaitSlowly(what string, cond func() bool) {
	f.t.Helper()
	f.await(what, func() bool {
		if cond() {
			return true
		}
		time.Sleep(100 * time.Millisecond)
		return false
	})
}
