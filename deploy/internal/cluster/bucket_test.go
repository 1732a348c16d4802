package cluster

import (
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func TestAClusterWithABucketIsWellOnlyIfEachMonitorCouldGoOn(t *testing.T) {
	view := well()
	view.Monitors = append(view.Monitors,
		wire.MonitorStatus{Name: "m2", Reachable: true},
		wire.MonitorStatus{Name: "vote", Address: "https://s3/votes", Reachable: true, InSync: []string{"m1", "m2"}})
	require.Empty(t, Diagnose(view, 2))
	view.Monitors[2].Reachable = false
	require.Equal(t, "vote is not reached", Diagnose(view, 2))
	view.Monitors[1].WitnessFault = "m2 cannot reach the bucket"
	require.Equal(t, "m2 cannot reach the bucket", Diagnose(view, 2))
	require.EqualError(t, checkReady(view, 2), "m2 cannot reach the bucket")
}

func TestABucketNeedsTwoMonitorsWithoutASecret(t *testing.T) {
	for _, o := range []Options{{Monitors: 1}, {Monitors: 3}, {Monitors: 2, Secure: true}} {
		o.Nodes, o.Bucket = 2, true
		require.ErrorContains(t, o.validate(), "only beside two monitors")
	}
}

func TestTheBucketHasThePortAfterTheNodes(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()
	_, err = startBucket(t.Context(), Options{Bucket: true, Nodes: 2, Port: ln.Addr().(*net.TCPAddr).Port - 3})
	require.ErrorContains(t, err, " is taken: ")
}

func TestADirectoryKeepsItsBucket(t *testing.T) {
	const url = "http://127.0.0.1:8083/votes"
	with, without := t.TempDir(), t.TempDir()
	prepare := func(dir, url string) error { return (&Options{Dir: dir, bucketURL: url}).prepareDir() }
	require.NoError(t, prepare(with, url), "it is new")
	require.ErrorContains(t, prepare(with, ""), "add -bucket")
	require.ErrorContains(t, prepare(with, "http://127.0.0.1:9903/votes"), url+": use the -port of its first start")
	require.NoError(t, prepare(with, url))

	require.NoError(t, os.Mkdir(filepath.Join(without, "m1"), 0o700))
	require.ErrorContains(t, prepare(without, url), "leave out -bucket")
	require.NoError(t, prepare(without, ""))
}
