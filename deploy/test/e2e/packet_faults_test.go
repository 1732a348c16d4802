package e2e

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/netns"
)

var cutLink = netns.Link{Cut: true}

func TestPartition_SideWithoutMonitorServesNoStaleReads(t *testing.T) {
	f := startCluster(t, shortExpiry, threeNodes, withNamespaces)
	f.startLoad()
	_, next := f.roles()
	others := slices.DeleteFunc(f.Nodes(), func(n string) bool { return n == next })
	verify := f.startStaleReadCheck()
	for _, n := range others {
		f.net.SetBoth(n, next, cutLink)
		f.net.SetBoth(n, "m1", cutLink)
	}
	f.awaitTakeover(next)
	f.awaitWrites(20)
	for range 3 {
		for _, n := range others {
			status, _ := f.call(300*time.Millisecond, http.MethodGet, f.URL(n)+"/v1/kv/name", "")
			require.NotEqual(t, http.StatusOK, status, "%s answered a read", n)
			// This side cannot acknowledge the write, but the request outlives its client and may be applied later.
			require.NotContains(t, success, f.put(200*time.Millisecond, f.URL(n), "minority", "x"))
		}
	}
	for _, n := range others {
		require.Less(t, f.mapReport(n).Epoch, f.mapStatus().Epoch)
		require.True(t, f.hasKey(n, "name"), "a stale read is answered")
	}
	f.net.Heal()
	f.awaitInSync(f.Nodes()...)
	f.awaitWrites(20)
	verify()
	f.stopLoad()
	f.checkConsistency()
}

func TestInterfaceDown_PrimaryIsReplaced(t *testing.T) {
	f := startCluster(t, shortExpiry, withNamespaces)
	f.startLoad()
	primary, standby := f.roles()
	verify := f.startStaleReadCheck()
	lines := len(f.readLog("m1"))
	require.NoError(t, f.hosts[primary].SetUp(false))
	f.awaitTakeover(standby)
	f.awaitWrites(20)
	elapsed := f.awaitFailoverLog(lines)["serving_ms"]
	t.Logf("served %.0f ms after the last heartbeat", elapsed)
	require.NoError(t, f.hosts[primary].SetUp(true))
	f.awaitInSync("app1", "app2")
	f.awaitWrites(20)
	verify()
	f.stopLoad()
	f.checkConsistency()
}

func TestPartition_OneWayKeepsConsistency(t *testing.T) {
	for _, link := range [][2]string{{"app1", "app2"}, {"app1", "m1"}, {"app2", "m1"}} {
		t.Run(link[0]+" and "+link[1], func(t *testing.T) {
			f := startCluster(t, shortExpiry, withNamespaces)
			f.startLoad()
			for _, direction := range [][2]string{link, {link[1], link[0]}} {
				verify := f.startStaleReadCheck()
				f.net.Set(direction[0], direction[1], cutLink)
				time.Sleep(700 * time.Millisecond) // longer than any expiry
				f.awaitWrites(20)
				f.await("packets are dropped", func() bool { return f.net.Traffic(direction[0], direction[1]).Dropped > 0 })
				f.net.Heal()
				f.awaitInSync("app1", "app2")
				f.awaitWrites(20)
				verify()
			}
			f.stopLoad()
			f.checkConsistency()
		})
	}
}

func TestDegradedLinks_KeepConsistency(t *testing.T) {
	for name, bad := range map[string]netns.Link{
		"loss":                       {Loss: 0.3},
		"delay":                      {Delay: 200 * time.Millisecond},
		"duplication and reordering": {Delay: 5 * time.Millisecond, Duplicate: 0.3, Reorder: 0.3},
	} {
		t.Run(name, func(t *testing.T) {
			f := startCluster(t, shortExpiry, withNamespaces)
			f.startLoad()
			verify := f.startStaleReadCheck()
			for _, link := range [][2]string{{"app1", "app2"}, {"m1", "app2"}, {netns.Client, "m1"}, {"m1", "app1"}} {
				f.degradeLink(link, bad)
			}
			f.awaitInSync("app1", "app2")
			f.awaitWrites(20)
			verify()
			f.stopLoad()
			f.checkConsistency()
		})
	}
}

// degradeLink applies bad to link for a while and verifies that writes continue.
func (f *fixture) degradeLink(link [2]string, bad netns.Link) {
	f.t.Helper()
	f.net.SetBoth(link[0], link[1], bad)
	time.Sleep(700 * time.Millisecond) // longer than any expiry
	f.awaitWrites(5)
	f.net.Heal()
}
