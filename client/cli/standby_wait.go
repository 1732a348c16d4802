package cli

import (
	"time"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/transport/wire"
)

// standbyTimeout is the default wait for a standby, which may have to restart and catch up first.
const standbyTimeout = 30 * time.Second

// standbyWait returns how long to wait for an expected standby while the monitors respond.
func standbyWait(s framework.Session) time.Duration {
	if s.Changed["timeout"] {
		return s.Timeout
	}
	return standbyTimeout
}

// expectedReplicas returns how many replicas of a map are in sync once all nodes are healthy.
func expectedReplicas(cluster wire.Cluster, m wire.MapStatus) int {
	return min(cluster.Settings.ReplicationFactor, len(m.Members)+len(m.Spares))
}
