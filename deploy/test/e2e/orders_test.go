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

// orders asks the monitor for what it would tell a node now, in the node's name.
func (s *story) orders(node string) string {
	s.t.Helper()
	status, beat := s.call(soon, http.MethodGet, s.Node(node)+wire.PathProbe, "")
	require.Equal(s.t, http.StatusOK, status, beat)
	var hb wire.Heartbeat
	require.NoError(s.t, json.Unmarshal([]byte(beat), &hb))
	self := access.Peer{Role: access.RoleNode, Name: hb.Name, UUID: hb.UUID, Boot: hb.Boot}
	sender := &heartbeat.Sender{Dial: s.DialAs(self), Monitor: strings.TrimPrefix(s.Monitor(), "http://"), Timeout: soon}
	defer sender.Close()
	a, err := sender.Send(s.t.Context(), heartbeat.Message{Beat: []byte(beat), Maps: &hb.NodeReport})
	require.NoError(s.t, err)
	require.Len(s.t, a.Maps, 1)
	answer, err := json.Marshal(a)
	require.NoError(s.t, err)
	return string(answer)
}

// give orders to a node, as the monitor would.
func (s *story) give(node, orders string) {
	s.t.Helper()
	status, answer := s.call(soon, http.MethodPost, s.Node(node)+wire.PathAssign, orders)
	require.Equal(s.t, http.StatusOK, status, answer)
}

func TestAnOrderThatIsLostArrivesWithTheNextHeartbeat(t *testing.T) {
	s := tell(t, links)
	s.write()
	primary, standby := s.roles()
	s.monitorLink(standby, noCut, bothWays)
	s.kill(primary)
	s.awaitPromotion(standby)
	s.await(standby+" serves", func() bool { return s.status(standby).Serving })
	s.monitorLink(standby, noCut, noCut)
	s.moreAcknowledged(20)
	s.rest()
	s.start(primary)
	s.settled()
}

func TestOrdersThatAreRepeatedOrLateChangeNothing(t *testing.T) {
	s := tell(t)
	s.write()
	primary, standby := s.roles()
	old := s.orders(primary)
	s.kill(primary)
	s.awaitTakeover(standby)
	middle := s.orders(standby)
	s.start(primary)
	s.awaitInSync("app1", "app2")
	before := s.mapView()
	for range 3 {
		for _, orders := range []string{old, middle, s.orders(standby), s.orders(standby)} {
			s.give(primary, orders)
			s.give(standby, orders)
		}
	}
	s.moreAcknowledged(50)
	for _, n := range s.Nodes() {
		require.GreaterOrEqual(t, s.status(n).Epoch, before.Epoch)
		require.GreaterOrEqual(t, s.status(n).Version, before.Version)
	}
	s.rest()
	s.settled()
}

// A standby with a new, empty disk may get the map's record before it is registered. It is
// not a member then, and takes no copy.
func TestAnEmptyStandbyThatHeardOfTheGroupIsTakenIn(t *testing.T) {
	s := tell(t, links)
	primary, standby := s.roles()
	s.kill(standby)
	s.wipe(standby)
	orders := s.orders(primary)
	s.cutMonitor(standby)
	s.start(standby)
	s.await(standby+" answers", func() bool {
		_, err := s.Heartbeat(t.Context(), standby)
		return err == nil
	})
	s.give(standby, orders)
	hb, err := s.Heartbeat(t.Context(), standby)
	require.NoError(t, err)
	require.NotEmpty(t, hb.Cluster)
	require.Empty(t, hb.Maps)
	s.healMonitor(standby)
	s.settled()
}

func TestAMonitorWithAnOldRegistryChangesNothing(t *testing.T) {
	s := tell(t)
	s.write()
	primary, standby := s.roles()
	s.kill("m1")
	s.copyDir(s.Data("m1"), s.Data("m1")+".old")
	s.start("m1")
	s.kill(primary)
	s.awaitTakeover(standby)
	s.start(primary)
	s.awaitInSync("app1", "app2")
	s.rest()
	s.settled()
	epoch, version := s.status(standby).Epoch, s.status(standby).Version

	s.kill("m1")
	s.copyDir(s.Data("m1"), s.Data("m1")+".new")
	s.copyDir(s.Data("m1")+".old", s.Data("m1"))
	s.start("m1")
	s.await("the monitor sees that its registry is old", func() bool { return len(s.said("m1", 0, "failover refused")) > 0 })
	refused := s.said("m1", 0, "failover refused")
	require.Contains(t, refused[0]["detail"], "the registry is older than the nodes")
	for _, n := range s.Nodes() {
		require.Equal(t, epoch, s.status(n).Epoch)
		require.Equal(t, version, s.status(n).Version)
	}
	require.Equal(t, http.StatusNoContent, s.put(soon, s.Node(standby), "meanwhile", "x"), "the data path goes on")

	s.kill("m1")
	s.copyDir(s.Data("m1")+".new", s.Data("m1"))
	s.start("m1")
	s.awaitQuiet()
	require.Equal(t, epoch, s.mapView().Epoch)
	require.True(t, s.has(primary, "meanwhile"))
}

// A monitor hangs with orders in its sockets, and wakes after their senders have given
// up. It carries out none of them. With encryption nothing is sent to a monitor that hangs.
func TestOrdersThatAreReadLateAreVoid(t *testing.T) {
	s := tell(t, unencrypted)
	before := s.mapView()
	s.freeze("m1")
	var senders sync.WaitGroup // their timeouts outlast a pause of the machine, or else they might send nothing
	for _, order := range [][]string{{"-pause"}, {"-maintenance", "app2=on"}, {"-switchover"}, {"-kill", "app2"}} {
		senders.Go(func() {
			o := s.client(append(order, "-timeout", "3s")...)
			require.Equal(t, problem.ExitUnavailable, o.code, o.stderr)
			require.Contains(t, o.stderr, "no monitor answered")
		})
	}
	for path, order := range map[string][2]string{ // as curl sends them
		"/v1/config":                 {http.MethodPatch, `{"paused":true}`},
		"/v1/nodes/app2/maintenance": {http.MethodPut, `{"on":true}`},
		"/v1/switchover":             {http.MethodPost, ""},
		"/v1/nodes/app1/kill":        {http.MethodPost, ""},
		"/v1/nodes/app2/freeze":      {http.MethodPost, `{"for":"5s"}`},
		"/v1/nodes/app2":             {http.MethodDelete, ""},
	} {
		senders.Go(func() {
			status, _ := s.call(3*time.Second, order[0], s.Monitor()+path, order[1])
			require.Zero(t, status)
		})
	}
	senders.Wait()
	s.thaw("m1")
	s.await("the monitor has read them", func() bool { return len(s.said("m1", 0, "order refused")) >= 6 })
	s.await("it has learned who is there", func() bool { return s.mapView().Failover.Possible })
	after := s.mapView()
	after.Failover = before.Failover // it says something else for a while after each pause of the machine
	require.Equal(t, before, after)
	cluster, err := s.View(t.Context())
	require.NoError(t, err)
	require.False(t, cluster.Settings.Paused)
	s.settled()
}

// The same for what a monitor passes on to a node that hangs.
func TestAKillThatANodeReadsLateIsVoid(t *testing.T) {
	s := tell(t)
	_, standby := s.roles()
	s.freeze(standby)
	o := s.client("-kill", standby, "-timeout", "1500ms")
	require.Equal(t, problem.ExitUnavailable, o.code, o.stderr)
	require.Contains(t, o.stderr, "does not answer")
	s.thaw(standby)
	s.settled()
	require.Empty(t, s.said(standby, 0, "killed on request"))
}
