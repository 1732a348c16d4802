package failover

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

func TestStandbyLoss_CausesNoFailover(t *testing.T) {
	t.Parallel()
	for name, inject := range map[string]func(*framework.Cluster, string){
		"crash":  func(c *framework.Cluster, name string) { c.Nodes.Crash(name) },
		"freeze": (*framework.Cluster).Freeze,
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				primary, standby := c.Roles()
				l := c.Clients.StartLoad("load", 1)
				inject(c, standby)
				c.WaitInSync(primary)
				c.Revive(standby)
				l.Stop()
				c.Verify()
				require.EqualValues(t, 1, c.MapStatus().Epoch)
			})
		})
	}
}

// A request is buffered only if waiting can help.
func TestRequests_RejectedWithoutBuffering(t *testing.T) {
	t.Parallel()
	o := framework.TwoNodes()
	o.Settings = func(s *protocol.Settings) { s.MinReplicas = 2 }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		status := func(method, url string, header ...string) int {
			return c.HTTP.SendWithin(100*time.Millisecond, method, url, "", header...).Status
		}
		manyETags := strings.Repeat(`"1", `, 299) + `"1"`
		for _, addr := range []string{framework.MonitorAddress, framework.NodeAt(primary), framework.NodeAt(standby)} {
			for _, method := range []string{http.MethodGet, http.MethodPut} {
				require.Equal(t, http.StatusRequestEntityTooLarge, status(method, addr+"/v1/kv/"+strings.Repeat("k", 17_000)))
				require.Equal(t, http.StatusBadRequest, status(method, addr+"/v1/kv/k", "If-None-Match", manyETags))
			}
			require.Equal(t, http.StatusBadRequest, status(http.MethodGet, addr+"/v1/watch?since=1000000"))
		}

		c.Net.CutBoth(primary, standby)
		c.WaitInSync(primary)
		resp := c.HTTP.SendWithin(100*time.Millisecond, http.MethodPut, framework.MonitorAddress+"/v1/kv/few", "v")
		require.Equal(t, problem.TooFewReplicas, resp.Code())
	})
}

// The monitor cannot connect to the standby, so only a heartbeat response can promote it.
func TestAssignment_LostPushCausesNoSecondFailover(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Net.Filter(standby, true)
		c.Net.Reset(framework.MonitorName, standby)
		time.Sleep(200 * time.Millisecond) // let the standby reconnect its heartbeats
		c.Nodes.Crash(primary)
		c.WaitInSync(standby)
		c.Net.Filter(standby, false)
		c.Nodes.Start(primary)
		c.Verify()
		require.EqualValues(t, 2, c.MapStatus().Epoch)
	})
}

// currentAssignment returns the monitor's current response to a heartbeat from node.
func currentAssignment(c *framework.Cluster, node string) string {
	c.T.Helper()
	hb, err := c.HTTP.Heartbeat(node)
	require.NoError(c.T, err)
	body, err := json.Marshal(hb)
	require.NoError(c.T, err)
	self := access.Peer{Role: access.RoleNode, Name: hb.Name, UUID: hb.UUID, Incarnation: hb.Incarnation}
	sender := &heartbeat.Sender{Dial: dialAs(c, self), Monitor: framework.MonitorAddress, Timeout: time.Second}
	defer sender.Close()
	assigned, err := sender.Send(c.T.Context(), heartbeat.Message{Beat: body, Maps: &hb.NodeReport})
	require.NoError(c.T, err)
	require.Len(c.T, assigned.Maps, 1)
	text, err := json.Marshal(assigned)
	require.NoError(c.T, err)
	return string(text)
}

// dialAs returns a dial function that connects from the test client's host with the identity self.
func dialAs(c *framework.Cluster, self access.Peer) secure.Dial {
	dial, file := c.Net.Host(framework.ClientHost).Dial, c.Encryption(framework.ClientHost).SecretFile
	if file == "" {
		return dial
	}
	keys, err := secure.Open(secure.Options{SecretFile: file, Self: self, Dial: dial, Log: zerolog.Nop()})
	require.NoError(c.T, err)
	return keys.Dial
}

func TestAssignment_DuplicatesAndStaleAreIgnored(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		old, next := c.Roles()
		assignments := []string{currentAssignment(c, old)}
		c.Nodes.Crash(old)
		c.WaitInSync(next)
		assignments = append(assignments, currentAssignment(c, next))
		c.Nodes.Start(old)
		c.WaitInSync(c.Nodes.Names()...)
		assignments = append(assignments, currentAssignment(c, next))
		l := c.Clients.StartLoad("load", 1)
		time.Sleep(200 * time.Millisecond) // let the nodes receive the latest configuration
		before := c.MapStatus()

		monitor := framework.NewClient(dialAs(c, access.Peer{Role: access.RoleMonitor, Name: framework.MonitorName}))
		defer monitor.Close()
		for _, assignment := range slices.Repeat(assignments, 2) {
			for _, name := range c.Nodes.Names() {
				url := "http://" + framework.NodeAt(name) + wire.PathAssign
				req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader(assignment))
				require.NoError(t, err)
				req.Host = access.MemberHost
				res, err := monitor.HTTP.Do(req)
				require.NoError(t, err)
				require.NoError(t, res.Body.Close())
				require.Equal(t, http.StatusOK, res.StatusCode)

				hb, err := c.HTTP.Heartbeat(name)
				require.NoError(t, err)
				require.Equal(t, before.Epoch, hb.Maps[0].Epoch)
				require.Equal(t, before.Version, hb.Maps[0].Version)
				require.Equal(t, name == next, hb.Maps[0].Serving)
			}
		}
		time.Sleep(time.Second)
		l.Stop()
		c.Verify()
		require.Equal(t, before, c.MapStatus())
	})
}
