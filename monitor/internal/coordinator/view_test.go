package coordinator

import (
	"net"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/reroute"
)

// A standby may be read from while it is in the in-sync set, means to stay there,
// and is heard.
func TestWhoMayBeReadFrom(t *testing.T) {
	boot := protocol.Boot{Count: 1, Nonce: "b"}
	reg := at(3)
	reg.Nodes = map[string]registry.NodeEntry{}
	names := []string{"app1", "app2", "app3", "app4", "app5", "app6"}
	for _, name := range names {
		reg.Nodes[name] = registry.NodeEntry{Name: name, UUID: protocol.UUID(name), Boot: boot, Address: name + ":1"}
	}
	rec := reg.Maps[0]
	rec.Primary = protocol.ReplicaBoot{UUID: "app1", Boot: boot}
	rec.Members = []protocol.UUID{"app1", "app2", "app3", "app4", "app5"}
	rec.InSync = []protocol.UUID{"app1", "app2", "app4", "app5"}
	rec.Leaving = []protocol.UUID{"app4"}
	reg.Maps[0] = rec

	measures, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	c := New(Options{
		Name: "m1", Membership: alone{}, Registry: &lagging{state: reg}, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		Applied: func(registry.Registry) {}, Disk: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
	})
	now := time.Now()
	c.reg = reg
	c.monitor = failover.New(c.opts.Config, reg, now)
	for name, seq := range map[string]protocol.Seq{"app1": 9, "app2": 4, "app3": 8, "app4": 5, "app6": 0} { // not app5
		require.NoError(t, c.monitor.Heard(protocol.NodeReport{
			Cluster: "c", Name: name, UUID: protocol.UUID(name), Boot: boot, Address: name + ":1",
			Maps: []protocol.MapReport{{Position: protocol.Position{Epoch: 3, Seq: seq}}},
		}, now))
	}
	c.publish()
	first, changed := c.View(protocol.DefaultMap)
	require.Equal(t, []reroute.Target{{Name: "app2", Address: "app2:1", Epoch: 3}}, first.InSync)
	require.Equal(t, reroute.Target{Name: "app4", Address: "app4:1", Epoch: 3}, first.Standby, "the most advanced of those in sync")
	require.Equal(t, names, c.Nodes())
	require.Len(t, first.Processes(), len(names), "any node may know the way to the primary")

	rec.Leaving, rec.Version = nil, 4
	reg.Maps[0] = rec
	c.reg = reg
	c.publish()
	requireChange(t, changed)
	second, _ := c.View(protocol.DefaultMap)
	require.Equal(t, []reroute.Target{{Name: "app2", Address: "app2:1", Epoch: 3}, {Name: "app4", Address: "app4:1", Epoch: 3}}, second.InSync)

	rec.Members, rec.InSync, rec.Version = []protocol.UUID{"app1", "app6"}, []protocol.UUID{"app1"}, 5
	reg.Maps[0] = rec
	c.publish()
	third, _ := c.View(protocol.DefaultMap)
	require.Zero(t, third.Standby, "app6 is empty, and the others are no members")
}
