package api

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

const (
	bigKeys  = 12
	bigValue = 900 << 10 // bytes; the response must exceed the network buffers
)

// A slow reader receives the complete state as of its request, even if the sending node stops being the primary or
// leaves the in-sync set.
func TestResponse_CompletesAcrossRoleChange(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, test := range map[string]struct {
		options framework.Options
		inject  func(c *framework.Cluster, primary, standby string)
	}{
		"switchover":                {framework.TwoNodes(), func(c *framework.Cluster, _, _ string) { c.Admin.Switchover() }},
		"switchover and switchback": {framework.TwoNodes(), func(c *framework.Cluster, _, _ string) { c.Admin.Switchover(); c.Admin.Switchover() }},
		"failover of a running primary": {framework.TwoNodes(), func(c *framework.Cluster, p, _ string) {
			c.Admin.MustSend(http.MethodPost, "/v1/failover", "")
			c.Eventually("a new primary", func() bool { m := c.MapStatus(); return m.Primary != p && m.Serving })
		}},
		"standby leaves the in-sync set": {framework.WithSpreadReads(framework.ThreeNodes()), func(c *framework.Cluster, _, s string) {
			c.Admin.SetMaintenance(s, true)
			c.Eventually("the standby leaves the in-sync set", func() bool { return len(c.MapStatus().InSync) == 2 })
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			framework.WithCluster(t, test.options, func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				for k := range bigKeys {
					c.Clients.MustPut(fmt.Sprint(k), strings.Repeat("x", bigValue))
				}
				primary, standby := c.Roles()
				responses := map[string]*http.Response{}
				spread := test.options.Settings != nil // any replica may then serve the response
				for len(responses) == 0 || (spread && responses[standby] == nil) {
					res, err := c.HTTP.HTTP.Get("http://" + framework.MonitorAddress + "/v1/state")
					require.NoError(t, err)
					defer res.Body.Close()
					responses[res.Header.Get(wire.HeaderNode)] = res
				}
				test.inject(c, primary, standby)
				c.Clients.MustPut("0", "later")
				time.Sleep(5 * time.Second)
				for _, res := range responses {
					text, err := io.ReadAll(res.Body)
					require.NoError(t, err)
					var state map[string]string
					require.NoError(t, json.Unmarshal(text, &state))
					require.Len(t, state, bigKeys)
					require.Len(t, state["0"], bigValue, "the response must be a point-in-time snapshot")
				}
				c.Network.Heal()
				c.Verify()
			})
		})
	}
}
