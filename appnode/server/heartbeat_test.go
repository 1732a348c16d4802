package server

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// The heartbeat interval is a cluster setting, because a node with its own interval could be slower than the monitors
// expect.
func TestHeartbeat_UsesClusterInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newTestNode(t)
		require.Equal(t, initialHeartbeatInterval, n.heartbeats.untilNextHeartbeat())
		settings := protocol.DefaultSettings()
		settings.HeartbeatInterval = protocol.Duration(2 * time.Second)
		n.assignments.cache(&wire.Assignment{Settings: settings})
		require.Equal(t, 2*time.Second, n.heartbeats.untilNextHeartbeat())
		n.assignments.cache(&wire.Assignment{})
		require.Equal(t, protocol.MinHeartbeatInterval, n.heartbeats.untilNextHeartbeat())
	})
}
