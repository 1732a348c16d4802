package chaos

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/testkit/history"
	"understudy.example/pkg/transport/wire"
)

const (
	// recoveryTimeout bounds the time from the end of all faults until the primary serves.
	recoveryTimeout = 6 * time.Second
	// drainTimeout bounds how long pending requests may take once the primary is serving and all faults are healed.
	// fastRequestLimit bounds the latency of new requests after that.
	drainTimeout     = time.Second
	fastRequestLimit = 500 * time.Millisecond
)

// pollers send sequential requests to every monitor and node and wait for each response, which exposes any process that
// drops a request.
type pollers struct {
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu      sync.Mutex
	serving map[protocol.Epoch]string // the node that claimed to be primary in each epoch
}

func (c *chaos) startPollers() *pollers {
	ctx, cancel := context.WithCancel(context.Background())
	p := &pollers{cancel: cancel, serving: map[protocol.Epoch]string{}}
	repeat := func(send func()) {
		p.wg.Go(func() {
			for ctx.Err() == nil {
				send()
				time.Sleep(100 * time.Millisecond)
			}
		})
	}
	for _, name := range c.Nodes.Names() {
		repeat(func() { c.HTTP.Get(framework.NodeAt(name), framework.SharedPrefix+"0") })
		repeat(func() { c.recordServing(name) })
	}
	monitors, replicas := c.Monitors.Names(), c.ReplicationFactor() // the pollers must not read state that faults modify
	for _, name := range monitors {
		repeat(func() { c.HTTP.Get(framework.MonitorAt(name), framework.SharedPrefix+"0") })
		repeat(func() { c.checkWebUI(name, replicas) })
	}
	bulk, n := strings.Repeat("x", framework.SegmentBytes/8), 0
	repeat(func() { // forces journal trimming and fills the disks
		n++
		c.Clients.Put(framework.MonitorAt(monitors[n%len(monitors)]), fmt.Sprint("bulk-", n), bulk)
	})
	c.T.Cleanup(p.stop)
	return p
}

func (p *pollers) stop() {
	p.cancel()
	p.wg.Wait()
}

// recordServing records the epoch in which the node is serving, and checks that the epoch has only one primary.
func (c *chaos) recordServing(name string) {
	hb, err := c.HTTP.Heartbeat(name)
	if err != nil || len(hb.Maps) == 0 || !hb.Maps[0].Serving {
		return
	}
	epoch := hb.Maps[0].Epoch
	c.pollers.mu.Lock()
	other, ok := c.pollers.serving[epoch]
	c.pollers.serving[epoch] = name
	c.pollers.mu.Unlock()
	if ok && other != name {
		c.fail("%s serves in epoch %d, already served by %s", name, epoch, other)
	}
}

// fail reports an invariant violation.
func (c *chaos) fail(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	c.Logs.LogAction("violation: " + text)
	c.T.Error(text)
}

// checkRecovery checks the invariants that hold once all faults are healed, even if some nodes are not yet in sync: the
// primary soon serves, pending requests complete, and new requests are served promptly.
func (c *chaos) checkRecovery() {
	c.T.Helper()
	start := time.Now()
	var prevInSync []string
	c.Eventually("the primary serves", func() bool {
		m := c.MapStatus()
		prevInSync = m.InSync
		return m.Serving
	})
	settled := time.Now()
	if elapsed := settled.Sub(start); elapsed > recoveryTimeout {
		c.fail("primary took %s to serve after the last fault", elapsed)
	}
	time.Sleep(drainTimeout)
	overdue := c.HTTP.PendingBefore(settled)
	inSync := c.MapStatus().InSync
	inSync = slices.DeleteFunc(inSync, func(name string) bool { return !slices.Contains(prevInSync, name) })
	for _, p := range overdue {
		host, _, _ := strings.Cut(p.URL, ":")
		if slices.Contains(inSync, host) || slices.Contains(c.Monitors.Names(), host) {
			c.fail("%s %s pending for %s, including %s after recovery", p.Method, p.URL, time.Since(p.StartedAt), time.Since(settled))
		}
	}
	c.checkAllRespond(inSync)
}

// checkAllRespond checks that every monitor and every in-sync node responds promptly.
func (c *chaos) checkAllRespond(inSync []string) {
	c.T.Helper()
	c.recoveries++
	key := fmt.Sprint(observedPrefix, "calm-", c.recoveries)
	for _, name := range c.Monitors.Names() {
		start := time.Now()
		if code := c.Clients.Put(framework.MonitorAt(name), key+name, "v"); code != "" || time.Since(start) > fastRequestLimit {
			c.fail("write through %s returned %q after %s", name, code, time.Since(start))
		}
		c.checkRead(framework.MonitorAt(name), key+name, inSync)
	}
	for _, name := range inSync {
		c.checkRead(framework.NodeAt(name), key+c.Monitors.Names()[0], inSync)
	}
	time.Sleep(fastRequestLimit)
	for _, obs := range c.observers {
		if !obs.hasSeen(key+c.Monitors.Names()[0]) && obs.keepOpen {
			c.fail("watch at %s did not deliver %s", obs.position(), key+c.Monitors.Names()[0])
		}
	}
}

// checkRead checks that key can be read promptly. It tolerates a standby that redirects to the primary while switching
// upstreams, and a node that has since left the in-sync set.
func (c *chaos) checkRead(addr, key string, inSync []string) {
	start := time.Now()
	resp := c.HTTP.Get(addr, key)
	for resp.Code() == problem.NotPrimary && time.Since(start) < fastRequestLimit {
		time.Sleep(framework.PollInterval)
		resp = c.HTTP.Get(addr, key)
	}
	elapsed := time.Since(start)
	if host, _, _ := strings.Cut(addr, ":"); slices.Contains(inSync, host) && !slices.Contains(c.MapStatus().InSync, host) {
		return
	}
	if resp.Code() != "" || string(resp.Body) != "v" || elapsed > fastRequestLimit {
		c.fail("read at %s returned %q after %s", addr, resp.Code(), elapsed)
	}
}

// checkStatuses checks that all monitors report the same status and that the nodes agree with it.
func (c *chaos) checkStatuses() {
	c.T.Helper()
	diff := ""
	for start := time.Now(); time.Since(start) < recoveryTimeout; time.Sleep(framework.PollInterval) {
		diff = c.statusMismatch(c.HTTP.Cluster())
		if diff == "" {
			return
		}
	}
	c.fail("statuses differ after recovery: %s", diff)
}

// statusMismatch describes the first process whose map state differs from the leader's, or returns "".
func (c *chaos) statusMismatch(leaderStatus wire.Cluster) string {
	if len(leaderStatus.Maps) != 1 {
		return "there is no leader"
	}
	want := leaderStatus.Maps[0]
	for _, name := range c.Monitors.Names() {
		status := c.HTTP.ClusterAt(framework.MonitorAt(name))
		for i := range status.Maps { // Each monitor measures the growth separately, and only while it runs.
			status.Maps[i].Growth = want.Growth
		}
		if status.Leader != leaderStatus.Leader || status.Cluster != leaderStatus.Cluster ||
			!reflect.DeepEqual(status.Settings, leaderStatus.Settings) || !reflect.DeepEqual(status.Maps, leaderStatus.Maps) {
			return fmt.Sprintf("%s reports %+v with leader %s, but the leader reports %+v with leader %s", name,
				status.Maps, status.Leader, leaderStatus.Maps, leaderStatus.Leader)
		}
	}
	for _, name := range c.Nodes.Names() {
		hb, err := c.HTTP.Heartbeat(name)
		if spare := !slices.Contains(want.Members, name) && !slices.Contains(want.InSync, name); err == nil && spare && len(hb.Maps) == 0 {
			continue
		}
		if err != nil || len(hb.Maps) != 1 {
			return fmt.Sprintf("%s reports %+v (%v)", name, hb, err)
		}
		m := hb.Maps[0]
		if m.Version != want.Version || m.Epoch != want.Epoch || m.Serving != (name == want.Primary) {
			return fmt.Sprintf("%s reports %+v, but the leader reports %+v", name, m, want)
		}
	}
	return ""
}

// checkHistory compares the cluster's history with what the nodes reported.
func (c *chaos) checkHistory() {
	c.T.Helper()
	reported := map[protocol.Epoch]bool{}
	for _, e := range c.Monitors.History() {
		if e.Kind != registry.KindFailover && e.Kind != registry.KindSwitchover {
			continue
		}
		c.checkChange(e, reported[e.Epoch])
		reported[e.Epoch] = true
	}
	m := c.MapStatus()
	require.Equal(c.T, m.Primary, c.pollers.serving[m.Epoch])
}

func (c *chaos) checkChange(e registry.HistoryEvent, isRepeat bool) {
	c.T.Helper()
	if isRepeat {
		c.fail("duplicate history event for epoch %d: %s", e.Epoch, eventlog.Describe(e).Message)
	}
	if primary, ok := c.pollers.serving[e.Epoch]; ok && primary != e.Node {
		c.fail("%s served in epoch %d, but the history reports: %s", primary, e.Epoch, eventlog.Describe(e).Message)
	}
	if primary, ok := c.pollers.serving[e.Epoch-1]; ok && !strings.HasPrefix(e.FormerPrimary+" ", primary+" ") {
		c.fail("%s served in epoch %d, but the next epoch's event reports: %s", primary, e.Epoch-1, eventlog.Describe(e).Message)
	}
}

// The history recorded by a load must expose both a stale read and a lost write.
func TestHistory_DetectsStaleReadAndLostWrite(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		l := c.Clients.StartLoad("load", 3)
		time.Sleep(time.Second)
		l.Stop()
		require.Greater(t, c.Ledger.Shared.Len(), framework.ScaledCount(t, 100))
		c.Verify()
		c.Ledger.Shared.Begin(history.Operation{Kind: history.Read, Key: framework.SharedPrefix + "0"}).Returned("load-0-0")
		c.Ledger.Shared.Begin(history.Operation{Kind: history.Read, Key: framework.SharedPrefix + "1"}).Returned("")
		violations := c.Ledger.Shared.Check(0).Violations
		require.Len(t, violations, 2)
		require.Contains(t, violations[0], "cannot linearize read load-0-0")
		require.Contains(t, violations[1], "cannot linearize read nothing")
	})
}
