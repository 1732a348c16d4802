package coordinator

import (
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// The rate of node checks does not grow with the cluster size, and every node is eventually checked.
func TestCheckNodes_BoundsChecksPerRound(t *testing.T) {
	for _, nodes := range []int{1, maxChecksPerRound, maxChecksPerRound + 1, registry.MaxNodes} {
		t.Run(fmt.Sprint(nodes), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				store := &fakeStore{state: registryAt(1), isLeader: true}
				store.state.Nodes = map[string]registry.NodeEntry{}
				for i := range nodes {
					name := fmt.Sprint("app", i)
					store.state.Nodes[name] = registry.NodeEntry{Name: name, UUID: protocol.UUID(name), Address: name + ":1"}
				}
				var mu sync.Mutex
				checks := map[string]int{}
				metrics, err := NewMetrics(prometheus.NewRegistry())
				require.NoError(t, err)
				c := New(Options{
					Name: "m1", Membership: fakeMembership{}, Store: store, Config: failover.DefaultConfig(),
					Dial: func(context.Context, string, string) (net.Conn, error) { return nil, net.ErrClosed },
					CheckReachable: func(_ context.Context, address string, _ protocol.Settings) bool {
						mu.Lock()
						defer mu.Unlock()
						checks[address]++
						return true
					},
					OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
				})
				c.start(t.Context())
				defer c.timer.Stop()
				defer c.workers.Wait()
				rounds := (nodes + maxChecksPerRound - 1) / maxChecksPerRound
				for i := range rounds {
					c.mu.Lock()
					c.checkNodes(time.Now())
					c.mu.Unlock()
					synctest.Wait()
					sum := 0
					for _, n := range checks {
						sum += n
					}
					require.Equal(t, (i+1)*min(nodes, maxChecksPerRound), sum)
				}
				require.Len(t, checks, nodes)
			})
		})
	}
}
