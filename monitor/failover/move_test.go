package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/registry/registrytest"
)

func TestMove_FromUnresponsiveAddress(t *testing.T) {
	for name, inSync := range map[string]bool{"out of sync": false, "in sync": true} {
		t.Run(name, func(t *testing.T) {
			reg := registrytest.Bootstrapped(t, "A").Reg
			if inSync {
				reg = registrytest.Bootstrapped(t, "A", "B").Reg
			}
			f := newReadyFixture(t, reg)
			moved := *f.nodes["B"]
			moved.Incarnation, moved.Address = incarnation(2), "elsewhere:1"
			f.unresponsive["B"], f.secondProcess = true, &moved
			isRegisteredAfter := func(d time.Duration) bool {
				for range d / (100 * ms) {
					_ = f.m.HandleHeartbeat(moved, f.now)
					f.runEffects()
					f.advance(100 * ms)
				}
				return f.reg.Nodes["B"].Address == moved.Address
			}
			require.False(t, isRegisteredAfter(55*time.Second))
			require.Equal(t, !inSync, isRegisteredAfter(10*time.Second))
		})
	}
}
