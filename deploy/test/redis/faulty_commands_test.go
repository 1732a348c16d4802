package redis

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// One machine's client keeps calling a command that crashes or hangs the primary. That costs one failover. The next primary
// declines it, even once it has a standby again. The replica's unit tests check that it does so for ten minutes.
func TestFaultyCommand_CausesOneFailover(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)

	for _, fault := range []string{"overflow", "loop"} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			c := startWith(t, func(o *cluster.Options) {
				o.Binaries.Appnode = testNodeBinary(t)
				o.RespawnDelay = 100 * time.Millisecond
			})
			culprit, bystander := startNamedProxy(t, c, "web1"), startNamedProxy(t, c, "web2")
			awaitOffer(t, culprit, ranOffers)
			awaitOffer(t, bystander, ranOffers)
			before := awaitMap(t, c, func(m wire.MapStatus) bool { return m.Serving })

			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			results := make(chan error, 2)
			for key, conn := range map[string]connection{fault: dial(t, culprit), "jobs": dial(t, bystander)} {
				go func() { results <- keepPushing(ctx, conn, key) }()
			}

			awaitMap(t, c, func(m wire.MapStatus) bool { return m.Epoch > before.Epoch })
			if fault == "loop" {
				killOnceStuck(t, c, before.Primary)
			}
			awaitMap(t, c, func(m wire.MapStatus) bool { return m.Serving && len(m.InSync) == 2 })
			for range 2 { // The first may have been declined for lack of a standby.
				awaitOffer(t, culprit, unavailableOffers)
			}

			stop()
			require.NoError(t, <-results)
			require.NoError(t, <-results)
			after := awaitMap(t, c, func(m wire.MapStatus) bool { return m.Serving })
			require.Equal(t, before.Epoch+1, after.Epoch)
			require.NotEqual(t, before.Primary, after.Primary)
		})
	}
}

// killOnceStuck stands in for systemd's watchdog. A node cannot end a writer that loops, and only reports it.
func killOnceStuck(t *testing.T, c *cluster.Cluster, node string) {
	req, err := http.NewRequestWithContext(patientContext(t), http.MethodGet, c.URL(node)+"/livez", nil)
	require.NoError(t, err)

	for status := http.StatusOK; status == http.StatusOK; time.Sleep(100 * time.Millisecond) {
		res, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
		require.NoError(t, err)
		require.NoError(t, res.Body.Close())
		status = res.StatusCode
	}

	require.NoError(t, c.Kill(node))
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
