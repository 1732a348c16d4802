package api

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// The first renewal of a lease waits for an fsync. Renewals on the same stream must wait concurrently.
func TestKeepAlive_PipelinesFirstRenewals(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const leases, workers = 1000, 100
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		for _, n := range c.Nodes.ByName {
			n.Disk.Slow("journal sync", 10*time.Millisecond)
		}
		url := framework.MonitorAddress + "/v3/lease/"
		statuses := make([]int, leases)
		var wg sync.WaitGroup
		for first := range workers {
			wg.Go(func() {
				for id := first + 1; id <= leases; id += workers {
					resp := c.HTTP.Send(http.MethodPost, url+"grant", fmt.Sprintf(`{"ID":%d,"TTL":3}`, id))
					statuses[id-1] = resp.Status
				}
			})
		}
		wg.Wait()
		require.Equal(t, []int{http.StatusOK}, slices.Compact(statuses))
		var renewals strings.Builder
		for id := range leases {
			fmt.Fprintf(&renewals, `{"ID":%d}`, id+1)
		}
		start := time.Now()
		resp := c.HTTP.Send(http.MethodPost, url+"keepalive", renewals.String())
		t.Logf("the renewals took %s", time.Since(start))
		require.Equal(t, leases, strings.Count(strings.ReplaceAll(string(resp.Body), " ", ""), `"TTL":"3"`))
	})
}
