package setup

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func testBucket() Bucket { return Bucket{URL: "https://store/votes/shop", Key: "id\nhidden\n"} }

// clusterWithWitness returns a healthy cluster of two machines and a witness.
func clusterWithWitness() wire.Cluster {
	return wire.Cluster{
		Cluster: "c1", Leader: "m1",
		Maps: []wire.MapStatus{{Name: "default", Epoch: 1, Failover: wire.FailoverStatus{Possible: true}}},
		Monitors: []wire.MonitorStatus{
			{Name: "m1", Address: "10.0.0.1:8081", Reachable: true, Leader: true},
			{Name: "m2", Address: "10.0.0.2:8081", Reachable: true},
			{Name: "vote", Address: testBucket().URL, Reachable: true, InSync: []string{"m1", "m2"}},
		},
		Nodes: []wire.NodeStatus{{Name: "one", Address: "10.0.0.1:8080"}, {Name: "two", Address: "10.0.0.2:8080"}},
	}
}

func TestMonitorAddresses_ExcludeWitness(t *testing.T) {
	require.Equal(t, []string{"10.0.0.1:8081", "10.0.0.2:8081"}, Token{}.withAddressesFrom(clusterWithWitness()).Monitors)
	st := state{monitor: settings{kindMonitor, keyListen + "=a:1\n" + keyPeers + "=m1=a:1,m2=b:1,vote=https://s/b\n"}}
	require.Equal(t, []string{"a:1", "b:1"}, st.access().Monitors)
}

func TestPlanMonitor_DecidesPlacement(t *testing.T) {
	singleMonitor := func(j *joinFacts) { j.status.Monitors = j.status.Monitors[:1] }
	loseMachine := func(j *joinFacts, i int) {
		j.status.Monitors[i].Reachable, j.status.Nodes[i].State = false, protocol.StateUnreachable
	}
	hasRun := func(j *joinFacts, cluster string) {
		j.state.hasRegistry, j.state.monitor.text, j.localMonitor.status.Cluster = true, keyName+"=m2\n", cluster
	}
	listLocalMonitor := func(j *joinFacts) { j.status.Monitors[1].Address = "10.0.0.4:8081" }
	const second, first = "m1=10.0.0.1:8081,m2=10.0.0.4:8081", "m2=10.0.0.2:8081,m1=10.0.0.4:8081"
	for name, tt := range map[string]struct {
		change          func(j *joinFacts, n *nodePlan)
		peers, wantText string
	}{
		"third machine":    {change: func(*joinFacts, *nodePlan) {}},
		"second machine":   {change: func(j *joinFacts, _ *nodePlan) { singleMonitor(j) }, peers: second},
		"first machine":    {change: func(j *joinFacts, n *nodePlan) { singleMonitor(j); n.listen = "10.0.0.1:8080" }},
		"an async standby": {change: func(j *joinFacts, n *nodePlan) { singleMonitor(j); n.asyncStandby = true }},
		"no bucket":        {change: func(j *joinFacts, _ *nodePlan) { singleMonitor(j); j.token.Bucket = Bucket{} }},
		"rerun":            {change: func(j *joinFacts, _ *nodePlan) { listLocalMonitor(j); hasRun(j, "c1") }, peers: second},
		"killed":           {change: func(j *joinFacts, _ *nodePlan) { singleMonitor(j); hasRun(j, "") }, peers: second},
		"m1 is lost":       {change: func(j *joinFacts, _ *nodePlan) { loseMachine(j, 0) }, peers: first},
		"m2 is lost":       {change: func(j *joinFacts, _ *nodePlan) { loseMachine(j, 1) }, peers: second},
		"only the monitor is down": {
			change: func(j *joinFacts, _ *nodePlan) { j.status.Monitors[1].Reachable = false }, wantText: "is not responding",
		},
		"maintenance": {
			change:   func(j *joinFacts, _ *nodePlan) { loseMachine(j, 1); j.status.Nodes[1].Maintenance = true },
			wantText: "is not responding",
		},
		"replaced earlier": {change: func(j *joinFacts, _ *nodePlan) { hasRun(j, "c1") }, wantText: "no longer a cluster member"},
		"old data":         {change: func(j *joinFacts, _ *nodePlan) { singleMonitor(j); hasRun(j, "c1") }, wantText: wipeMonitorAdvice},
		"unknown data": {
			change: func(j *joinFacts, _ *nodePlan) {
				singleMonitor(j)
				hasRun(j, "")
				j.localMonitor.err = errors.New("down")
			},
			wantText: wipeMonitorAdvice,
		},
		"three monitors": {
			change:   func(j *joinFacts, _ *nodePlan) { j.status.Monitors[2].Address = "10.0.0.3:8080" },
			wantText: "exactly two monitors, but the cluster has 3",
		},
		"another bucket": {
			change: func(j *joinFacts, _ *nodePlan) { loseMachine(j, 1); j.token.Bucket.URL += "2" }, wantText: "get the current token",
		},
		"no key": {
			change: func(j *joinFacts, _ *nodePlan) { loseMachine(j, 1); j.token.Bucket = Bucket{} }, wantText: "lacks the bucket's access key",
		},
		"port 65534": {
			change: func(j *joinFacts, n *nodePlan) { singleMonitor(j); n.listen = "10.0.0.4:65534" },
			peers:  "m1=10.0.0.1:8081,m2=10.0.0.4:65535",
		},
		"port 65535": {
			change: func(j *joinFacts, n *nodePlan) { singleMonitor(j); n.listen = "10.0.0.4:65535" }, wantText: "port below 65535",
		},
	} {
		j := joinFacts{status: clusterWithWitness(), token: Token{Bucket: testBucket()}, state: state{monitor: settings{kind: kindMonitor}}}
		node := nodePlan{name: "new", listen: "10.0.0.4:8080"}
		tt.change(&j, &node)
		p, err := j.planMonitor(node)
		switch {
		case err != nil:
			require.NotEmpty(t, tt.wantText, "%s: %v", name, err)
			require.ErrorContains(t, err, tt.wantText, name)
		case tt.peers != "":
			require.Equal(t, tt.peers, p.peers(), name)
		default:
			require.Empty(t, p.name, name)
			require.Contains(t, p.warning, tt.wantText, name)
			require.Equal(t, tt.wantText == "", p.warning == "", name)
		}
	}
}

func TestRemainingMonitorDelay_CountsFromLastHeartbeat(t *testing.T) {
	status := clusterWithWitness()
	for ageMS, want := range map[int64]time.Duration{-1: 50 * time.Second, 59_999: time.Millisecond, 60_000: 0, 60_001: 0} {
		status.Nodes[1].HeartbeatAgeMS = ageMS
		require.Equal(t, want, remainingMonitorDelay(status, status.Monitors[1], 10*time.Second))
	}
	status.Nodes = nil
	require.Equal(t, time.Minute, remainingMonitorDelay(status, status.Monitors[1], 0))
}

func TestCheckRedundancy_RequiresBothMonitorsAndWitness(t *testing.T) {
	require.NoError(t, checkRedundancy(clusterWithWitness()))
	for want, change := range map[string]func(*wire.Cluster){
		"two monitors and a bucket": func(c *wire.Cluster) { c.Monitors = c.Monitors[:2] },
		"m2 is not responding":      func(c *wire.Cluster) { c.Monitors[1].Reachable = false },
		"witness fault":             func(c *wire.Cluster) { c.Monitors[1].WitnessFault = "witness fault" },
		"does not list monitor m2":  func(c *wire.Cluster) { c.Monitors[2].InSync = []string{"m1"} },
	} {
		status := clusterWithWitness()
		change(&status)
		require.ErrorContains(t, checkRedundancy(status), want)
	}
}

func TestCurrentBucket_FollowsMembership(t *testing.T) {
	st, status := state{bucket: testBucket(), monitor: settings{kindMonitor, keyListen + "=10.0.0.1:8081"}}, clusterWithWitness()
	require.Equal(t, testBucket(), st.currentBucket(wire.Cluster{}))
	status.Monitors[2].Address += "2"
	require.Equal(t, testBucket().URL+"2", st.currentBucket(status).URL)
	status.Monitors[2].Address = "10.0.0.3:8080"
	require.Zero(t, st.currentBucket(status))
	require.ErrorContains(t, checkBucketInit(st, testBucket(), response{status: status}), "this cluster has 3")
	status.Monitors = status.Monitors[2:]
	require.Zero(t, st.currentBucket(status))
	require.ErrorContains(t, checkBucketInit(state{hasRegistry: true}, testBucket(), response{status: status}), "would add a node")
}

func TestDescribeFailover_ReportsRequiredMachine(t *testing.T) {
	status := clusterWithWitness()
	status.Maps[0].InSync = []string{"one", "two"}
	_, isPossible := describeFailover(status)
	require.True(t, isPossible)
	status.Monitors[0].DiskFault = "the disk of monitor m1 is full"
	text, isPossible := describeFailover(status)
	require.False(t, isPossible)
	require.Contains(t, text, "requests would wait if the machine of two failed")
}

func TestCheckInit_AllowsRerunWithSameAddress(t *testing.T) {
	text := keyListen + "=10.0.0.1:9001\n" + keyPeers + "=m1=10.0.0.1:9001,m2=10.0.0.2:8081\n" + keySecretFile + "=s\n"
	st := state{monitor: settings{kindMonitor, host.EnvFile(text)}, hasRegistry: true}
	for _, listen := range []string{"10.0.0.1", ":9001", "10.0.0.1:9001"} {
		require.NoError(t, checkInit(st, Options{Listen: listen}, false, true))
		require.ErrorContains(t, checkInit(st, Options{Listen: listen}, false, false), "configured manually")
	}
	require.ErrorContains(t, checkInit(st, Options{Listen: ":9002"}, false, true), "configured manually")
	st.hasRegistry = false
	require.NoError(t, checkInit(st, Options{Listen: ":9002"}, true, true), "a rebuild drops the peers")
}

// rootedMachine is a Machine that provides only a file system root.
type rootedMachine struct {
	host.Machine
	root string
}

func (r rootedMachine) Root() string { return r.root }

func TestInstallBucket_RestrictsExistingKeyFile(t *testing.T) {
	c := &changes{host.Changes{Machine: rootedMachine{root: t.TempDir()}, Out: io.Discard}}
	require.NoError(t, c.WriteFile(defaultBucketKeyFile, testBucket().Key, 0o644))
	_, _, err := c.installBucket(state{}, settings{kind: kindMonitor}, testBucket())
	require.NoError(t, err)
	info, err := os.Stat(c.Path(defaultBucketKeyFile))
	require.NoError(t, err)
	require.Equal(t, os.FileMode(0o600), info.Mode())
}

func TestReadBucket_ValidatesKeyFile(t *testing.T) {
	o := Options{BucketURL: testBucket().URL, BucketKeyFile: filepath.Join(t.TempDir(), "key")}
	_, err := readBucket(o)
	require.ErrorContains(t, err, "read --bucket-key-file")
	keyWithSize := func(n int) string { return "id\nhidden" + strings.Repeat("k", n-len("id\nhidden")) }
	for key, isValid := range map[string]bool{
		"id\r\nhidden\r\nregion\r\n": true, keyWithSize(maxBucketKeyBytes - 1): true, keyWithSize(maxBucketKeyBytes): true,
		keyWithSize(maxBucketKeyBytes + 1): false, "": false, "hidden": false, "id hidden region token more": false, "id hidden\xff": false,
		"id\nhidden\nregion\n" + strings.Repeat("t", 4096): true,
	} {
		require.NoError(t, os.WriteFile(o.BucketKeyFile, []byte(key), 0o600))
		_, err := readBucket(o)
		require.Equal(t, isValid, err == nil, key)
		if err != nil {
			require.NotContains(t, err.Error(), "hidden")
		}
	}
}
