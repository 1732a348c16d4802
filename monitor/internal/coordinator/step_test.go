package coordinator

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
)

// Each state of the registry costs work for each map. So a monitor with many maps reads fewer of
// them, and still the last one soon.
func TestManyChangesOfManyMapsAreReadTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := &lagging{state: at(1), leads: true}
		changeTo := func(version protocol.Version) {
			next := at(1)
			next.Nodes = map[string]registry.NodeEntry{}
			for i := range 3 {
				name := fmt.Sprint("app", i)
				next.Nodes[name] = registry.NodeEntry{Name: name, UUID: protocol.UUID(name), Address: name + ":1"}
			}
			for id := range protocol.MapID(protocol.MaxMaps) {
				next.Maps[id] = protocol.MapConfig{Map: id, Epoch: 1, Version: version}
			}
			reg.mu.Lock()
			defer reg.mu.Unlock()
			reg.state = next
		}
		changeTo(1)
		measures, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		var reads atomic.Int64
		var version atomic.Uint64
		c := New(Options{
			Name: "m1", Membership: alone{}, Registry: reg, Config: failover.DefaultConfig(),
			Dial: func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("no network") },
			Applied: func(r registry.Registry) {
				reads.Add(1)
				version.Store(uint64(r.Maps[0].Version))
			},
			Disk: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
		})
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { require.NoError(t, c.Run(ctx)) })
		for v := range protocol.Version(100) {
			time.Sleep(time.Millisecond)
			changeTo(v + 2)
			c.RegistryChanged()
		}
		time.Sleep(longestPause)
		synctest.Wait()
		require.EqualValues(t, 101, version.Load())
		require.Less(t, reads.Load(), int64(20))
		cancel()
		running.Wait()
	})
}
