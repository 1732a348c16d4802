package integration

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

func TestStandbyLoss_CausesNoFailover(t *testing.T) {
	t.Parallel()
	for name, inject := range map[string]func(*cluster, string){"crash": (*cluster).crash, "freeze": (*cluster).freeze} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				primary, standby := c.roles()
				l := c.startLoad("load", 1)
				inject(c, standby)
				c.waitInSync(primary)
				c.revive(standby)
				l.stop()
				c.verify()
				require.EqualValues(t, 1, c.mapStatus().Epoch)
			})
		})
	}
}

// A request is buffered only if waiting can help.
func TestRequests_RejectedWithoutBuffering(t *testing.T) {
	t.Parallel()
	o := twoNodes()
	o.settings = func(s *protocol.Settings) { s.MinReplicas = 2 }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		status := func(method, url string, header ...string) int {
			return c.http.sendWithin(100*time.Millisecond, method, url, "", header...).status
		}
		manyETags := strings.Repeat(`"1", `, 299) + `"1"`
		for _, addr := range []string{monitorAddress, address(primary), address(standby)} {
			for _, method := range []string{http.MethodGet, http.MethodPut} {
				require.Equal(t, http.StatusRequestEntityTooLarge, status(method, addr+"/v1/kv/"+strings.Repeat("k", 17_000)))
				require.Equal(t, http.StatusBadRequest, status(method, addr+"/v1/kv/k", "If-None-Match", manyETags))
			}
			require.Equal(t, http.StatusBadRequest, status(http.MethodGet, addr+"/v1/watch?since=1000000"))
		}

		c.net.CutBoth(primary, standby)
		c.waitInSync(primary)
		resp := c.http.sendWithin(100*time.Millisecond, http.MethodPut, monitorAddress+"/v1/kv/few", "v")
		require.Equal(t, problem.TooFewReplicas, resp.code())
	})
}

// The monitor cannot connect to the standby, so only a heartbeat response can promote it.
func TestAssignment_LostPushCausesNoSecondFailover(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.net.Filter(standby, true)
		c.net.Reset(monitorName, standby)
		time.Sleep(200 * time.Millisecond) // let the standby reconnect its heartbeats
		c.crash(primary)
		c.waitInSync(standby)
		c.net.Filter(standby, false)
		c.start(primary)
		c.verify()
		require.EqualValues(t, 2, c.mapStatus().Epoch)
	})
}

// currentAssignment returns the monitor's current response to a heartbeat from node.
func currentAssignment(c *cluster, node string) string {
	c.t.Helper()
	hb, err := c.http.heartbeat(node)
	require.NoError(c.t, err)
	body, err := json.Marshal(hb)
	require.NoError(c.t, err)
	self := access.Peer{Role: access.RoleNode, Name: hb.Name, UUID: hb.UUID, Incarnation: hb.Incarnation}
	sender := &heartbeat.Sender{Dial: dialAs(c, self), Monitor: monitorAddress, Timeout: time.Second}
	defer sender.Close()
	assigned, err := sender.Send(c.t.Context(), heartbeat.Message{Beat: body, Maps: &hb.NodeReport})
	require.NoError(c.t, err)
	require.Len(c.t, assigned.Maps, 1)
	text, err := json.Marshal(assigned)
	require.NoError(c.t, err)
	return string(text)
}

// dialAs returns a dial function that connects from the test client's host with the identity self.
func dialAs(c *cluster, self access.Peer) secure.Dial {
	dial, file := c.net.Host(clientHost).Dial, c.encryption(clientHost).SecretFile
	if file == "" {
		return dial
	}
	keys, err := secure.Open(secure.Options{SecretFile: file, Self: self, Dial: dial, Log: zerolog.Nop()})
	require.NoError(c.t, err)
	return keys.Dial
}

func TestAssignment_DuplicatesAndStaleAreIgnored(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		old, next := c.roles()
		assignments := []string{currentAssignment(c, old)}
		c.crash(old)
		c.waitInSync(next)
		assignments = append(assignments, currentAssignment(c, next))
		c.start(old)
		c.waitInSync(c.nodeNames()...)
		assignments = append(assignments, currentAssignment(c, next))
		l := c.startLoad("load", 1)
		time.Sleep(200 * time.Millisecond) // let the nodes receive the latest configuration
		before := c.mapStatus()

		monitor := newClient(dialAs(c, access.Peer{Role: access.RoleMonitor, Name: monitorName}))
		defer monitor.close()
		for _, assignment := range slices.Repeat(assignments, 2) {
			for _, name := range c.nodeNames() {
				url := "http://" + address(name) + wire.PathAssign
				req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader(assignment))
				require.NoError(t, err)
				req.Host = access.MemberHost
				res, err := monitor.http.Do(req)
				require.NoError(t, err)
				require.NoError(t, res.Body.Close())
				require.Equal(t, http.StatusOK, res.StatusCode)

				hb, err := c.http.heartbeat(name)
				require.NoError(t, err)
				require.Equal(t, before.Epoch, hb.Maps[0].Epoch)
				require.Equal(t, before.Version, hb.Maps[0].Version)
				require.Equal(t, name == next, hb.Maps[0].Serving)
			}
		}
		time.Sleep(time.Second)
		l.stop()
		c.verify()
		require.Equal(t, before, c.mapStatus())
	})
}
