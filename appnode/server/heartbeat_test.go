package server

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// The cluster says how often it wants to hear of its nodes: a node with an interval of its
// own could be slower than its monitors expect.
func TestTheHeartbeatIntervalIsTheClusters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newTestNode(t)
		require.Equal(t, initialHeartbeatInterval, n.untilNextHeartbeat())
		settings := protocol.DefaultSettings()
		settings.HeartbeatInterval = protocol.Duration(2 * time.Second)
		n.cacheAssignment(&wire.Assignment{Settings: settings})
		require.Equal(t, 2*time.Second, n.untilNextHeartbeat())
		n.cacheAssignment(&wire.Assignment{})
		require.Equal(t, protocol.MinHeartbeatInterval, n.untilNextHeartbeat())
	})
}
