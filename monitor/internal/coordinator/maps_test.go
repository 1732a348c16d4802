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
	"understudy.example/pkg/transport/wire"
)

func TestEachMapHasItsOwnView(t *testing.T) {
	boot := protocol.Boot{Count: 1, Nonce: "b"}
	reg := at(3)
	reg.Nodes = map[string]registry.NodeEntry{}
	for id, name := range map[protocol.MapID]string{0: "app1", 7: "app2"} {
		reg.Nodes[name] = registry.NodeEntry{Name: name, UUID: protocol.UUID(name), Boot: boot, Address: name + ":1"}
		reg.Maps[id] = protocol.MapConfig{Map: id, Name: "of " + name, Epoch: 3, Version: 3, Primary: protocol.ReplicaBoot{UUID: protocol.UUID(name), Boot: boot}}
	}
	measures, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	c := New(Options{
		Name: "m1", Membership: alone{}, Registry: &lagging{state: reg, leads: true}, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		Applied: func(registry.Registry) {}, Disk: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
	})
	c.reg, c.monitor = reg, failover.New(c.opts.Config, reg, time.Now())
	c.publish()
	first, unchanged := c.View(0)
	require.Equal(t, wire.PrimaryEvent{Cluster: "c", MapName: "of app1", Name: "app1", Address: "app1:1", Epoch: 3, Version: 3}, first.Primary)
	second, changed := c.View(7)
	require.Equal(t, "app2:1", second.Primary.Address)
	primaries, _, _ := c.Latest()
	require.Len(t, primaries, 2)
	require.Equal(t, "of app2", primaries[1].MapName)

	delete(reg.Maps, 7)
	c.publish()
	requireChange(t, changed)
	second, _ = c.View(7)
	require.Zero(t, second)
	select {
	case <-unchanged:
		t.Fatal("the other map has the same primary")
	default:
	}
}
