package integration

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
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
	work   sync.WaitGroup

	mu      sync.Mutex
	serving map[protocol.Epoch]string // the node that claimed to be primary in each epoch
}

func (c *chaos) startPollers() *pollers {
	ctx, cancel := context.WithCancel(context.Background())
	a := &pollers{cancel: cancel, serving: map[protocol.Epoch]string{}}
	repeat := func(ask func()) {
		a.work.Go(func() {
			for ctx.Err() == nil {
				ask()
				time.Sleep(100 * time.Millisecond)
			}
		})
	}
	for _, name := range c.names() {
		repeat(func() { c.http.get(address(name), sharedPrefix+"0") })
		repeat(func() { c.noteServing(name) })
	}
	monitors, copies := c.monitorNames(), c.replicationFactor() // the pollers must not read state that faults modify
	for _, name := range monitors {
		repeat(func() { c.http.get(monitorAt(name), sharedPrefix+"0") })
		repeat(func() { c.checkWebUI(name, copies) })
	}
	bulk, n := strings.Repeat("x", segmentBytes/8), 0
	repeat(func() { // forces journal trimming and fills the disks
		n++
		c.put(monitorAt(monitors[n%len(monitors)]), fmt.Sprint("bulk-", n), bulk)
	})
	c.t.Cleanup(a.stop)
	return a
}

func (p *pollers) stop() {
	p.cancel()
	p.work.Wait()
}

// noteServing records the epoch in which the node is serving, and checks that the epoch has only one primary.
func (c *chaos) noteServing(name string) {
	hb, err := c.http.heartbeat(name)
	if err != nil || len(hb.Maps) == 0 || !hb.Maps[0].Serving {
		return
	}
	epoch := hb.Maps[0].Epoch
	c.pollers.mu.Lock()
	other, known := c.pollers.serving[epoch]
	c.pollers.serving[epoch] = name
	c.pollers.mu.Unlock()
	if known && other != name {
		c.fail("%s serves in epoch %d, already served by %s", name, epoch, other)
	}
}

// fail reports an invariant violation.
func (c *chaos) fail(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	c.logs.note("violation: " + text)
	c.t.Error(text)
}

// checkRecovery checks the invariants that hold once all faults are healed, even if some nodes are not yet in sync: the
// primary soon serves, pending requests complete, and new requests are served promptly.
func (c *chaos) checkRecovery() {
	c.t.Helper()
	began := time.Now()
	var g []string
	c.eventually("the primary serves", func() bool {
		m := c.mapStatus()
		g = m.InSync
		return m.Serving
	})
	settled := time.Now()
	if took := settled.Sub(began); took > recoveryTimeout {
		c.fail("primary took %s to serve after the last fault", took)
	}
	time.Sleep(drainTimeout)
	late := c.http.pendingBefore(settled)
	in := c.mapStatus().InSync
	in = slices.DeleteFunc(in, func(name string) bool { return !slices.Contains(g, name) })
	for _, p := range late {
		host, _, _ := strings.Cut(p.url, ":")
		if slices.Contains(in, host) || slices.Contains(c.monitorNames(), host) {
			c.fail("%s %s pending for %s, including %s after recovery", p.method, p.url, time.Since(p.began), time.Since(settled))
		}
	}
	c.checkAllRespond(in)
}

// checkAllRespond checks that every monitor and every in-sync node responds promptly.
func (c *chaos) checkAllRespond(inSync []string) {
	c.t.Helper()
	c.recoveries++
	key := fmt.Sprint(observedPrefix, "calm-", c.recoveries)
	for _, name := range c.monitorNames() {
		began := time.Now()
		if code := c.put(monitorAt(name), key+name, "v"); code != "" || time.Since(began) > fastRequestLimit {
			c.fail("write through %s returned %q after %s", name, code, time.Since(began))
		}
		c.checkRead(monitorAt(name), key+name, inSync)
	}
	for _, name := range inSync {
		c.checkRead(address(name), key+c.monitorNames()[0], inSync)
	}
	time.Sleep(fastRequestLimit)
	for _, w := range c.observers {
		if !w.saw(key+c.monitorNames()[0]) && w.stays {
			c.fail("watch at %s did not deliver %s", w.position(), key+c.monitorNames()[0])
		}
	}
}

// checkRead checks that key can be read promptly. It tolerates a standby that redirects to the primary while switching
// upstreams, and a node that has since left the in-sync set.
func (c *chaos) checkRead(at, key string, inSync []string) {
	began := time.Now()
	a := c.http.get(at, key)
	for a.code() == problem.NotPrimary && time.Since(began) < fastRequestLimit {
		time.Sleep(pollInterval)
		a = c.http.get(at, key)
	}
	took := time.Since(began)
	if host, _, _ := strings.Cut(at, ":"); slices.Contains(inSync, host) && !slices.Contains(c.mapStatus().InSync, host) {
		return
	}
	if a.code() != "" || string(a.body) != "v" || took > fastRequestLimit {
		c.fail("read at %s returned %q after %s", at, a.code(), took)
	}
}

// checkStatuses checks that all monitors report the same status and that the nodes agree with it.
func (c *chaos) checkStatuses() {
	c.t.Helper()
	differs := ""
	for began := time.Now(); time.Since(began) < recoveryTimeout; time.Sleep(pollInterval) {
		differs = c.difference(c.http.cluster())
		if differs == "" {
			return
		}
	}
	c.fail("statuses differ after recovery: %s", differs)
}

// difference describes the first process whose map state differs from the leader's, or returns "".
func (c *chaos) difference(led wire.Cluster) string {
	if len(led.Maps) != 1 {
		return "there is no leader"
	}
	want := led.Maps[0]
	for _, name := range c.monitorNames() {
		view := c.http.clusterAt(monitorAt(name))
		if view.Leader != led.Leader || view.Cluster != led.Cluster || !reflect.DeepEqual(view.Settings, led.Settings) || !reflect.DeepEqual(view.Maps, led.Maps) {
			return fmt.Sprintf("%s reports %+v with leader %s, but the leader reports %+v with leader %s", name, view.Maps, view.Leader, led.Maps, led.Leader)
		}
	}
	for _, name := range c.names() {
		hb, err := c.http.heartbeat(name)
		if spare := !slices.Contains(want.Members, name) && !slices.Contains(want.InSync, name); err == nil && spare && len(hb.Maps) == 0 {
			continue
		}
		if err != nil || len(hb.Maps) != 1 {
			return fmt.Sprintf("%s reports %+v (%v)", name, hb, err)
		}
		g := hb.Maps[0]
		if g.Version != want.Version || g.Epoch != want.Epoch || g.Serving != (name == want.Primary) {
			return fmt.Sprintf("%s reports %+v, but the leader reports %+v", name, g, want)
		}
	}
	return ""
}

// checkHistory compares the cluster's history with what the nodes reported.
func (c *chaos) checkHistory() {
	c.t.Helper()
	told := map[protocol.Epoch]bool{}
	for _, e := range c.history() {
		if e.Kind != registry.KindFailover && e.Kind != registry.KindSwitchover {
			continue
		}
		c.checkChange(e, told[e.Epoch])
		told[e.Epoch] = true
	}
	g := c.mapStatus()
	require.Equal(c.t, g.Primary, c.pollers.serving[g.Epoch])
}

func (c *chaos) checkChange(e registry.HistoryEvent, again bool) {
	c.t.Helper()
	if again {
		c.fail("duplicate history event for epoch %d: %s", e.Epoch, e.Detail)
	}
	if who, known := c.pollers.serving[e.Epoch]; known && who != e.Node {
		c.fail("%s served in epoch %d, but the history reports: %s", who, e.Epoch, e.Detail)
	}
	if who, known := c.pollers.serving[e.Epoch-1]; known && !strings.Contains(e.Detail, " from "+who+" ") {
		c.fail("%s served in epoch %d, but the next epoch's event reports: %s", who, e.Epoch-1, e.Detail)
	}
}
