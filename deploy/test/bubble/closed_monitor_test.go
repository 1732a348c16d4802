package bubble

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// A page or Prometheus asks on a connection that is open. The status must be true there, too.
func TestAMonitorThatAcceptsNoNewConnectionsEndsATakeover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	inBubble(t, two(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		time.Sleep(time.Second)
		c.net.Filter(monitorName, true)
		for range 7 { // An idle connection is closed after a minute.
			time.Sleep(10 * time.Second)
			require.True(t, c.mapView().Failover.Possible)
		}
		c.crash(primary)
		time.Sleep(time.Second)
		require.True(t, c.isServingPrimary(standby))
	})
}
