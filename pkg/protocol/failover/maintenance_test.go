package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// An operator may delete the data of a node in maintenance. So Needed must say whether
// its copy is still needed.
func TestWhetherANodeInMaintenanceIsNeeded(t *testing.T) {
	for _, c := range []struct {
		name    string
		nodes   []protocol.UUID
		arrange func(d *desk)
		node    string
		why     string
		passing bool
	}{
		{"the only copy", []protocol.UUID{"A"}, func(*desk) {}, "A", "A holds the only copy of every acknowledged write", false},
		{"the primary, before the switchover", []protocol.UUID{"A", "B"}, func(*desk) {}, "A", "A is still in sync", true},
		{"the primary, whose standby is down", []protocol.UUID{"A", "B"}, func(d *desk) { d.crashes("B"); d.passes(time.Second) }, "A", "no other node can take over: no replica that holds every acknowledged write can take over now: B is down", false},
		{"a standby, before it has left", []protocol.UUID{"A", "B"}, func(*desk) {}, "B", "B is still in sync", true},
		{"a standby whose primary is down", []protocol.UUID{"A", "B"}, func(d *desk) {
			d.keep = true
			d.crashes("A")
			d.passes(200 * ms)
		}, "B", "A cannot serve, and B may have to take over", false},
		{"a standby that has left", []protocol.UUID{"A", "B"}, func(d *desk) {
			require.NoError(d.t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A")))
		}, "B", "", false},
		{"a standby without which no write is taken", []protocol.UUID{"A", "B"}, func(d *desk) {
			s := d.reg.Settings
			s.MinCopies = 2
			require.NoError(d.t, d.applies(registry.Command{SetConfig: &registry.SetConfig{Settings: s}}))
			require.NoError(d.t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A")))
		}, "B", "all writes are refused without it, since min_copies is 2", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, c.nodes...).Reg)
			c.arrange(d)
			why, _ := d.m.Needed(c.node, d.now)
			require.Empty(t, why, "it is not in maintenance")
			require.NoError(t, d.applies(registrytest.Maintenance(c.node, true)))
			why, passing := d.m.Needed(c.node, d.now)
			require.Equal(t, c.passing, passing)
			if c.why == "" {
				require.Empty(t, why)
			}
			require.Contains(t, why, c.why)
		})
	}
}
