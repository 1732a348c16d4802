package e2e

import (
	"encoding/json"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/wire"
)

// fetchAssignment impersonates node to obtain its current assignment from the monitor.
func (f *fixture) fetchAssignment(node string) string {
	f.t.Helper()
	status, body := f.call(requestTimeout, http.MethodGet, f.URL(node)+wire.PathProbe, "")
	require.Equal(f.t, http.StatusOK, status, body)
	var hb wire.Heartbeat
	require.NoError(f.t, json.Unmarshal([]byte(body), &hb))
	self := access.Peer{Role: access.RoleNode, Name: hb.Name, UUID: hb.UUID, Incarnation: hb.Incarnation}
	sender := &heartbeat.Sender{Dial: f.DialAs(self), Monitor: strings.TrimPrefix(f.MonitorURL(), "http://"), Timeout: requestTimeout}
	defer sender.Close()
	assigned, err := sender.Send(f.t.Context(), heartbeat.Message{Beat: []byte(body), Maps: &hb.NodeReport})
	require.NoError(f.t, err)
	require.Len(f.t, assigned.Maps, 1)
	response, err := json.Marshal(assigned)
	require.NoError(f.t, err)
	return string(response)
}

// pushAssignment sends an assignment to node, as the monitor would.
func (f *fixture) pushAssignment(node, assignment string) {
	f.t.Helper()
	status, response := f.call(requestTimeout, http.MethodPost, f.URL(node)+wire.PathAssign, assignment)
	require.Equal(f.t, http.StatusOK, status, response)
}

func TestAssignment_LostPushArrivesWithHeartbeat(t *testing.T) {
	f := startCluster(t, withForwarders)
	f.startLoad()
	primary, standby := f.roles()
	f.setMonitorLink(standby, noCut, bothWays)
	f.kill(primary)
	f.awaitPromotion(standby)
	f.await(standby+" serves", func() bool { return f.mapReport(standby).Serving })
	f.setMonitorLink(standby, noCut, noCut)
	f.awaitWrites(20)
	f.stopLoad()
	f.start(primary)
	f.checkConsistency()
}

func TestAssignment_DuplicatesAndStaleAreIgnored(t *testing.T) {
	f := startCluster(t)
	f.startLoad()
	primary, standby := f.roles()
	old := f.fetchAssignment(primary)
	f.kill(primary)
	f.awaitTakeover(standby)
	middle := f.fetchAssignment(standby)
	f.start(primary)
	f.awaitInSync("app1", "app2")
	before := f.mapStatus()
	for range 3 {
		for _, assignment := range []string{old, middle, f.fetchAssignment(standby), f.fetchAssignment(standby)} {
			f.pushAssignment(primary, assignment)
			f.pushAssignment(standby, assignment)
		}
	}
	f.awaitWrites(50)
	for _, n := range f.Nodes() {
		require.GreaterOrEqual(t, f.mapReport(n).Epoch, before.Epoch)
		require.GreaterOrEqual(t, f.mapReport(n).Version, before.Version)
	}
	f.stopLoad()
	f.checkConsistency()
}

// A standby with an empty disk may receive the map configuration before it has registered. It is not yet a member, so
// it does not create a replica.
func TestEmptyStandby_JoinsAfterEarlyAssignment(t *testing.T) {
	f := startCluster(t, withForwarders)
	primary, standby := f.roles()
	f.kill(standby)
	f.wipe(standby)
	assignment := f.fetchAssignment(primary)
	f.partitionFromMonitor(standby)
	f.start(standby)
	f.await(standby+" answers", func() bool {
		_, err := f.Heartbeat(t.Context(), standby)
		return err == nil
	})
	f.pushAssignment(standby, assignment)
	hb, err := f.Heartbeat(t.Context(), standby)
	require.NoError(t, err)
	require.NotEmpty(t, hb.Cluster)
	require.Empty(t, hb.Maps)
	f.healMonitor(standby)
	f.checkConsistency()
}

func TestStaleRegistry_ChangesNothing(t *testing.T) {
	f := startCluster(t)
	f.startLoad()
	primary, standby := f.roles()
	f.kill("m1")
	f.copyDir(f.DataDir("m1"), f.DataDir("m1")+".old")
	f.start("m1")
	f.kill(primary)
	f.awaitTakeover(standby)
	f.start(primary)
	f.awaitInSync("app1", "app2")
	f.stopLoad()
	f.checkConsistency()
	epoch, version := f.mapReport(standby).Epoch, f.mapReport(standby).Version

	f.kill("m1")
	f.copyDir(f.DataDir("m1"), f.DataDir("m1")+".new")
	f.copyDir(f.DataDir("m1")+".old", f.DataDir("m1"))
	f.start("m1")
	f.await("the monitor sees that its registry is old", func() bool { return len(f.findLogs("m1", 0, "failover blocked")) > 0 })
	rejected := f.findLogs("m1", 0, "failover blocked")
	require.Contains(t, rejected[0]["detail"], "the registry is stale")
	for _, n := range f.Nodes() {
		require.Equal(t, epoch, f.mapReport(n).Epoch)
		require.Equal(t, version, f.mapReport(n).Version)
	}
	require.Equal(t, http.StatusNoContent, f.put(requestTimeout, f.URL(standby), "meanwhile", "x"), "the data path stays available")

	f.kill("m1")
	f.copyDir(f.DataDir("m1")+".new", f.DataDir("m1"))
	f.start("m1")
	f.awaitConverged()
	require.Equal(t, epoch, f.mapStatus().Epoch)
	require.True(t, f.hasKey(primary, "meanwhile"))
}

// A frozen monitor resumes after the senders of its queued admin requests have timed out, and must execute none of
// them. Encryption is off because a TLS client sends no request to a frozen server.
func TestAdminRequest_DroppedAfterDeadline(t *testing.T) {
	f := startCluster(t, unencrypted)
	before := f.mapStatus()
	f.freeze("m1")
	var senders sync.WaitGroup // timeouts must outlast a host pause, or nothing might be sent
	for _, req := range [][]string{{"config", "set", "paused=true"}, {"node", "maintenance", "app2", "on"}, {"switchover"}, {"node", "kill", "app2"}} {
		senders.Go(func() {
			o := f.client(append(req, "--timeout", "3s")...)
			require.Equal(t, problem.ExitUnavailable, o.code, o.stderr)
			require.Contains(t, o.stderr, "does not respond")
		})
	}
	for path, req := range map[string][2]string{ // plain HTTP, as from curl
		"/v1/config":                 {http.MethodPatch, `{"paused":true}`},
		"/v1/nodes/app2/maintenance": {http.MethodPut, `{"on":true}`},
		"/v1/switchover":             {http.MethodPost, ""},
		"/v1/nodes/app1/kill":        {http.MethodPost, ""},
		"/v1/nodes/app2/freeze":      {http.MethodPost, `{"duration":"5s"}`},
		"/v1/nodes/app2?force=true":  {http.MethodDelete, ""},
	} {
		senders.Go(func() {
			status, _ := f.call(3*time.Second, req[0], f.MonitorURL()+path, req[1])
			require.Zero(t, status)
		})
	}
	senders.Wait()
	f.unfreeze("m1")
	f.await("the monitor has read them", func() bool { return len(f.findLogs("m1", 0, "admin request rejected")) >= 6 })
	f.await("the grace period is over", func() bool { return f.mapStatus().Failover.Possible })
	after := f.mapStatus()
	after.Failover = before.Failover // differs for a while after each host pause
	require.Equal(t, before, after)
	cluster, err := f.Status(t.Context())
	require.NoError(t, err)
	require.False(t, cluster.Settings.Paused)
	f.checkConsistency()
}

// The deadline also applies to a request that the monitor forwards to a frozen node.
func TestKillRequest_DroppedAfterDeadline(t *testing.T) {
	f := startCluster(t)
	_, standby := f.roles()
	f.freeze(standby)
	o := f.client("node", "kill", standby, "--timeout", "1500ms")
	require.Equal(t, problem.ExitUnavailable, o.code, o.stderr)
	require.Contains(t, o.stderr, "is unreachable")
	f.unfreeze(standby)
	f.checkConsistency()
	require.Empty(t, f.findLogs(standby, 0, "killed on request"))
}
