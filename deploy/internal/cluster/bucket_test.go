package cluster

import (
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func TestDiagnose_RequiresUsableWitness(t *testing.T) {
	status := healthyStatus()
	status.Monitors = append(status.Monitors,
		wire.MonitorStatus{Name: "m2", Reachable: true},
		wire.MonitorStatus{Name: "vote", Address: "https://s3/votes", Reachable: true, InSync: []string{"m1", "m2"}})
	require.Empty(t, Diagnose(status, 2))
	status.Monitors[2].Reachable = false
	require.Equal(t, "vote is unreachable", Diagnose(status, 2))
	status.Monitors[1].WitnessFault = "m2 cannot reach the bucket"
	require.Equal(t, "m2 cannot reach the bucket", Diagnose(status, 2))
	require.EqualError(t, checkReady(status, 2), "m2 cannot reach the bucket")
}

func TestBucket_RequiresTwoMonitorsAndNoSecret(t *testing.T) {
	for _, o := range []Options{{Monitors: 1}, {Monitors: 3}, {Monitors: 2, Secure: true}} {
		o.Nodes, o.Bucket = 2, true
		require.ErrorContains(t, o.validate(), "requires two monitors")
	}
}

func TestBucket_UsesPortAfterNodes(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()
	_, err = startBucket(t.Context(), Options{Bucket: true, Nodes: 2, Port: ln.Addr().(*net.TCPAddr).Port - 3})
	require.ErrorContains(t, err, " is in use: ")
}

func TestPrepareDir_RejectsChangedBucket(t *testing.T) {
	const url = "http://127.0.0.1:8083/votes"
	withBucket, withoutBucket := t.TempDir(), t.TempDir()
	prepare := func(dir, url string) error { return (&Options{Dir: dir, bucketURL: url}).prepareDir() }
	require.NoError(t, prepare(withBucket, url), "new directory")
	require.ErrorContains(t, prepare(withBucket, ""), "add -bucket")
	require.ErrorContains(t, prepare(withBucket, "http://127.0.0.1:9903/votes"), url+": use the original -port")
	require.NoError(t, prepare(withBucket, url))

	require.NoError(t, os.Mkdir(filepath.Join(withoutBucket, "m1"), 0o700))
	require.ErrorContains(t, prepare(withoutBucket, url), "omit -bucket")
	require.NoError(t, prepare(withoutBucket, ""))
}
