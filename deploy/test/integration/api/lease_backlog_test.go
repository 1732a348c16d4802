package api

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/role"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

// A burst of writes keeps a healthy standby behind, but in sync. Every request is then slow, but locks and leases must
// still be granted, be renewed and expire, and node on-role must report no change.
func TestBacklog_KeepsLeasesWorking(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()

	// The writers pause for 50 ms after each write, so the actual backlog is that much shorter.
	for _, backlog := range []time.Duration{1400 * time.Millisecond, protocol.BacklogTimeout - 50*time.Millisecond} {
		t.Run(backlog.String(), func(t *testing.T) {
			framework.WithCluster(t, framework.WithLargeSegments(), func(t *testing.T, c *framework.Cluster) { checkLeasesUnderBacklog(t, c, backlog) })
		})
	}
}

func checkLeasesUnderBacklog(t *testing.T, c *framework.Cluster, backlog time.Duration) {
	const (
		length    = 25 * time.Second
		valueSize = 100_000
		rate      = 2_500_000 // bytes per second
	)

	ctx, lib := t.Context(), c.Clients.Library()
	defer lib.Close()
	primary, standby := c.Roles()
	version := c.MapStatus().Version
	c.Network.SetLink(primary, standby, memnet.Link{Delay: 200 * time.Microsecond, Rate: rate, Buffer: 8e6})

	// etcd calls a method of the etcd API, and returns the response body.
	etcd := func(method, body string) (string, error) {
		resp := c.HTTP.Send(http.MethodPost, framework.MonitorAddress+"/v3/"+method, body)
		if resp.Err != nil || resp.Status != http.StatusOK {
			return "", fmt.Errorf("%s: %d %s: %w", method, resp.Status, resp.Body, resp.Err)
		}
		return string(resp.Body), nil
	}
	mustEtcd := func(method, body string) string {
		result, err := etcd(method, body)
		require.NoError(t, err)
		return result
	}

	held, err := lib.Lock(ctx, "held")
	require.NoError(t, err)
	short, err := lib.Lock(ctx, "short", understudy.LockTTL(6*time.Second))
	require.NoError(t, err)
	mustEtcd("lease/grant", `{"ID":7,"TTL":10}`)

	onPrimary, onStandby := fixedCommands(0, 0), fixedCommands(0, 0)
	startOnRole(c, onPrimary, role.Options{Node: primary}, nil)
	startOnRole(c, onStandby, role.Options{Node: standby}, nil)

	// Each writer has one value in flight, so their number determines the backlog.
	var wg sync.WaitGroup
	defer wg.Wait()
	end := time.Now().Add(length)
	wg.Go(func() {
		c.Clients.WriteBurst(framework.NodeAt(primary), int(backlog.Seconds()*rate/valueSize), valueSize, length)
	})
	time.Sleep(backlog)

	// repeat makes a call until the burst ends. It also checks that the calls were as slow as intended.
	repeat := func(name string, call func() error) {
		wg.Go(func() {
			var longest time.Duration
			for time.Now().Before(end) {
				start := time.Now()
				if err := call(); err != nil {
					t.Errorf("%s: %v", name, err)
					return
				}
				longest = max(longest, time.Since(start))
				time.Sleep(100 * time.Millisecond)
			}
			t.Logf("%s took up to %s", name, longest)
			if longest < backlog*9/10 {
				t.Errorf("%s took only %s", name, longest)
			}
		})
	}
	repeat("keepalive", func() error {
		body, err := etcd("lease/keepalive", `{"ID":7}`)
		if err == nil && !strings.Contains(body, `"TTL"`) {
			return fmt.Errorf("no TTL in %s", body)
		}
		return err
	})
	for _, url := range []string{framework.MonitorAddress + "/health", framework.NodeAt(standby) + "/standby"} {
		repeat(url, func() error {
			if resp := c.HTTP.Send(http.MethodGet, url, ""); resp.Status != http.StatusOK {
				return fmt.Errorf("status %d: %s", resp.Status, resp.Body)
			}
			return nil
		})
	}
	repeat("put with a TTL", func() error {
		_, err := lib.Put(ctx, fmt.Sprint("session/", time.Until(end)), nil, understudy.TTL(time.Hour))
		return err
	})
	repeat("conditional put with a TTL", func() error {
		key := fmt.Sprint("leader/", time.Until(end))
		_, err := lib.Txn(ctx, understudy.If(understudy.Absent(key)).Then(understudy.PutFor(key, nil, time.Hour)))
		return err
	})

	// A new lock is acquired, and a lease that is granted and then abandoned expires.
	mustEtcd("lease/grant", `{"ID":8,"TTL":5}`)
	require.Contains(t, mustEtcd("lease/timetolive", `{"ID":8}`), `"grantedTTL":"5"`)
	acquired, err := lib.TryLock(ctx, "acquired")
	require.NoError(t, err)
	for time.Now().Before(end) && !strings.Contains(mustEtcd("lease/timetolive", `{"ID":8}`), `"TTL":"-1"`) {
		time.Sleep(100 * time.Millisecond)
	}
	require.True(t, time.Now().Before(end), "the lease did not expire during the burst")

	wg.Wait()
	require.NoError(t, context.Cause(held.Context()))
	require.NoError(t, context.Cause(short.Context()))
	require.NoError(t, context.Cause(acquired.Context()))
	require.Equal(t, version, c.MapStatus().Version, "the standby left the in-sync set")
	require.Equal(t, "primary", onPrimary.roles())
	require.Equal(t, "standby", onStandby.roles())
}
