package coordinator

import (
	"fmt"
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

// BenchmarkCluster is what the page costs the leading monitor each second, with 100 maps of two
// copies on nine nodes. Heartbeats wait meanwhile.
func BenchmarkCluster(b *testing.B) {
	const nodes, maps = 9, 100
	reg := &lagging{state: at(1), leads: true}
	reg.state.Nodes = map[string]registry.NodeEntry{}
	beats := make([]wire.Heartbeat, nodes)
	boot := protocol.Boot{Count: 1, Nonce: "aa"}
	for i := range beats {
		name, id := fmt.Sprint("app", i), protocol.UUID(fmt.Sprint("u", i))
		address := name + ":8081"
		beats[i] = wire.Heartbeat{V: wire.Format, NodeReport: protocol.NodeReport{Cluster: "c", Name: name, UUID: id, Boot: boot, Address: address}}
		reg.state.Nodes[name] = registry.NodeEntry{Name: name, UUID: id, Boot: boot, Address: address, Priority: 50}
	}
	for i := range protocol.MapID(maps) {
		first, second := &beats[i%nodes], &beats[(i+1)%nodes]
		members := []protocol.UUID{first.UUID, second.UUID}
		reg.state.Maps[i] = protocol.MapConfig{
			Map: i, Name: fmt.Sprint("map", i), Epoch: 1, Version: 3, Primary: protocol.ReplicaBoot{UUID: first.UUID, Boot: boot}, InSync: members, Members: members,
			Addresses: map[protocol.UUID]string{first.UUID: first.Address, second.UUID: second.Address},
		}
		status := protocol.MapReport{Map: i, Epoch: 1, Version: 3, Position: protocol.Position{Epoch: 1, Seq: 9}}
		second.Maps = append(second.Maps, status)
		status.Serving = true
		first.Maps = append(first.Maps, status)
	}
	measures, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(b, err)
	c := New(Options{
		Name: "m1", Membership: alone{}, Registry: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		Applied: func(registry.Registry) {}, Disk: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
	})
	c.begin(b.Context())
	defer c.timer.Stop()
	for i := range beats {
		_, err := c.Heartbeat(nil, &beats[i])
		require.NoError(b, err)
	}
	time.Sleep(2 * time.Duration(reg.state.Settings.HeartbeatExpiry)) // the monitor has learnt
	for i := range beats {
		_, err := c.Heartbeat(nil, &beats[i])
		require.NoError(b, err)
	}
	for b.Loop() {
		require.Len(b, c.Cluster().Maps, maps)
	}
}
