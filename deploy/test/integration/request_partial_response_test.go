package integration

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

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
		options clusterOptions
		inject  func(c *cluster, primary, standby string)
	}{
		"switchover":                {twoNodes(), func(c *cluster, _, _ string) { c.switchover() }},
		"switchover and switchback": {twoNodes(), func(c *cluster, _, _ string) { c.switchover(); c.switchover() }},
		"failover of a running primary": {twoNodes(), func(c *cluster, p, _ string) {
			c.mustAdmin(http.MethodPost, "/v1/failover", "")
			c.eventually("a new primary", func() bool { m := c.mapStatus(); return m.Primary != p && m.Serving })
		}},
		"standby leaves the in-sync set": {withSpreadReads(threeNodes()), func(c *cluster, _, s string) {
			c.setMaintenance(s, true)
			c.eventually("the standby leaves the in-sync set", func() bool { return len(c.mapStatus().InSync) == 2 })
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withCluster(t, test.options, func(t *testing.T, c *cluster) {
				c.setLANLatency()
				for k := range bigKeys {
					c.mustPut(fmt.Sprint(k), strings.Repeat("x", bigValue))
				}
				primary, standby := c.roles()
				responses := map[string]*http.Response{}
				spread := test.options.settings != nil // any replica may then serve the response
				for len(responses) == 0 || (spread && responses[standby] == nil) {
					res, err := c.http.http.Get("http://" + monitorAddress + "/v1/state")
					require.NoError(t, err)
					defer res.Body.Close()
					responses[res.Header.Get(wire.HeaderNode)] = res
				}
				test.inject(c, primary, standby)
				c.mustPut("0", "later")
				time.Sleep(5 * time.Second)
				for _, res := range responses {
					text, err := io.ReadAll(res.Body)
					require.NoError(t, err)
					var state map[string]string
					require.NoError(t, json.Unmarshal(text, &state))
					require.Len(t, state, bigKeys)
					require.Len(t, state["0"], bigValue, "the response must be a point-in-time snapshot")
				}
				c.heal()
				c.verify()
			})
		})
	}
}
