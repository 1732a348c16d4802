package redis

import (
	"context"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// One machine's client keeps calling a command that crashes or hangs the primary. That costs each node one restart at most,
// and no write. The replica's unit tests check that a node then declines offers for ten minutes.
func TestFaultyCommand_RestartsEachNodeOnce(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)

	for _, fault := range []string{"overflow", "loop"} {
		for name, test := range map[string]struct {
			nodes          int
			firstStaysDown bool
		}{"partner returns": {2, false}, "partner stays down": {2, true}, "three nodes": {3, false}} {
			t.Run(fault+", "+name, func(t *testing.T) {
				t.Parallel()
				c := startWith(t, func(o *cluster.Options) {
					o.Binaries.Appnode = testNodeBinary(t)
					o.Nodes = test.nodes
				})
				culprit, bystander := startNamedProxy(t, c, "web1"), startNamedProxy(t, c, "web2")
				awaitOffer(t, culprit, ranOffers)
				awaitOffer(t, bystander, ranOffers)
				first := awaitMap(t, c, func(m wire.MapStatus) bool { return m.Serving }).Primary

				ctx, stop := context.WithCancel(t.Context())
				defer stop()
				results := make(chan error, 2)
				for key, conn := range map[string]connection{fault: dial(t, culprit), "jobs": dial(t, bystander)} {
					go func() { results <- keepPushing(ctx, conn, key) }()
				}

				restarts := superviseNodes(t, c, func(node string) bool { return node != first || !test.firstStaysDown })
				require.NotEmpty(t, restarts)
				for node, count := range restarts {
					require.Equal(t, 1, count, node)
				}

				epoch := awaitMap(t, c, func(m wire.MapStatus) bool { return m.Serving }).Epoch
				for range 2 {
					awaitOffer(t, culprit, unavailableOffers)
				}
				stop()
				require.NoError(t, <-results)
				require.NoError(t, <-results)
				require.Equal(t, epoch, awaitMap(t, c, func(m wire.MapStatus) bool { return m.Serving }).Epoch)
			})
		}
	}
}

// superviseNodes restarts the nodes that exit and mayRestart, until the primary is one that declines offers after its crash. It
// returns how often it has restarted each.
func superviseNodes(t *testing.T, c *cluster.Cluster, mayRestart func(node string) bool) map[string]int {
	restarts := map[string]int{}
	for ctx := patientContext(t); ; time.Sleep(100 * time.Millisecond) {
		require.NoError(t, ctx.Err(), "restarts: %v", restarts)
		for _, node := range c.Nodes() {
			if mayRestart(node) && c.Start(node) == nil { // It fails for a node that runs.
				restarts[node]++
			}
		}

		status, _ := c.Status(ctx) // The next one is soon enough.
		for _, n := range status.Nodes {
			if len(n.Maps) > 0 && n.Maps[0].OffersDeclined.Reason == protocol.DeclineRecentCrash {
				return restarts
			}
		}
	}
}

// keepPushing appends to a new list until ctx is done. It returns an error unless each push is applied exactly once.
func keepPushing(ctx context.Context, c connection, key string) error {
	for length := 1; length == 1 || ctx.Err() == nil; length++ {
		r, err := c.call("RPUSH", key, "element")
		if err != nil {
			return fmt.Errorf("push %d to %s: %w", length, key, err)
		}
		if r.text != strconv.Itoa(length) {
			return fmt.Errorf("push %d to %s: got %v", length, key, r)
		}
		time.Sleep(5 * time.Millisecond)
	}
	return nil
}

// awaitMap waits until the status of the default map satisfies a condition, and returns it.
func awaitMap(t testing.TB, c *cluster.Cluster, holds func(wire.MapStatus) bool) wire.MapStatus {
	t.Helper()
	for ctx := patientContext(t); ; time.Sleep(20 * time.Millisecond) {
		status, err := c.Status(ctx)
		if err == nil && holds(status.Maps[0]) {
			return status.Maps[0]
		}
		require.NoError(t, ctx.Err(), "status: %+v, error: %v", status.Maps, err)
	}
}
