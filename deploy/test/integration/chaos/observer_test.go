package chaos

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// observedPrefix is the prefix of the keys that observers watch. Each key is written once.
const observedPrefix = "load-"

// clusterObserver maintains a watch through all faults, and checks that it never misses an event, repeats one or sees a
// divergent history.
type clusterObserver struct {
	chaos    *chaos
	addrs    []string // addresses to watch, in rotation
	keepOpen bool     // keep each stream open until it fails
	cancel   context.CancelFunc
	wg       sync.WaitGroup

	mu           sync.Mutex
	currentAddr  string
	lastEventID  string          // event ID to resume after
	seen         map[string]bool // keys
	snapshotKeys map[string]bool // keys of an incomplete snapshot
}

// startObservers starts a stationary observer on every monitor, and one that rotates among the nodes.
func (c *chaos) startObservers() []*clusterObserver {
	var all []*clusterObserver
	startObserver := func(keepOpen bool, addrs ...string) {
		obs := &clusterObserver{chaos: c, addrs: addrs, keepOpen: keepOpen, seen: map[string]bool{}}
		ctx, cancel := context.WithCancel(context.Background())
		obs.cancel = cancel
		obs.wg.Go(func() { obs.follow(ctx) })
		c.T.Cleanup(obs.stop)
		all = append(all, obs)
	}
	for _, name := range c.Monitors.Names() {
		startObserver(true, framework.MonitorAt(name))
	}
	var nodes []string
	for _, name := range c.Nodes.Names() {
		nodes = append(nodes, framework.NodeAt(name))
	}
	startObserver(false, nodes...)
	return all
}

func (o *clusterObserver) stop() {
	o.cancel()
	o.wg.Wait()
}

func (o *clusterObserver) position() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return fmt.Sprintf("%s, after %s", o.currentAddr, o.lastEventID)
}

func (o *clusterObserver) hasSeen(key string) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.seen[key]
}

// follow opens successive watch streams until ctx is done.
func (o *clusterObserver) follow(ctx context.Context) {
	for n := 0; ctx.Err() == nil; n++ {
		streamCtx, cancel := context.WithCancel(ctx)
		if !o.keepOpen {
			streamCtx, cancel = context.WithTimeout(ctx, 2*time.Second)
		}
		o.stream(streamCtx, o.addrs[n%len(o.addrs)])
		cancel()
		time.Sleep(20 * time.Millisecond)
	}
}

func (o *clusterObserver) stream(ctx context.Context, addr string) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+o.chaos.HTTP.Resolve(addr)+wire.PathWatch+"?prefix="+observedPrefix, nil)
	if err != nil {
		o.chaos.fail("create watch request: %v", err)
		return
	}
	o.mu.Lock()
	o.currentAddr = addr
	if o.lastEventID != "" {
		req.Header.Set(httpx.HeaderLastEventID, o.lastEventID)
	}
	o.mu.Unlock()
	res, err := o.chaos.HTTP.HTTP.Do(req)
	if err != nil {
		return
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		body, _ := io.ReadAll(res.Body) // an unreadable body yields no code
		o.handleRejection(addr, httpx.ParseError(res.StatusCode, res.Header, body).Code, string(body))
		return
	}
	for events := httpx.NewEventReader(res.Body, 64<<20); ; {
		e, err := events.Next()
		if err != nil {
			return
		}
		o.handleEvent(addr, e)
	}
}

// handleRejection handles a terminated watch. Its last revision may have been compacted, but must not be unknown to the
// replica, which would indicate a lost write.
func (o *clusterObserver) handleRejection(addr string, code problem.Code, body string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if code == problem.Compacted {
		o.chaos.Logs.LogAction("a watch at " + addr + " was compacted and restarts")
		o.lastEventID = ""
	}
	if code == problem.BadRequest {
		o.chaos.fail("watch at %s after %q was rejected: %s", addr, o.lastEventID, body)
		o.lastEventID = ""
	}
}

func (o *clusterObserver) handleEvent(addr string, e httpx.Event) {
	switch e.Name {
	case wire.EventSnapshot:
		o.handleSnapshotPage(addr, e)
	case wire.EventBatch:
		o.handleBatch(addr, e)
	case wire.EventError:
		var errBody struct{ Code problem.Code }
		_ = json.Unmarshal(e.Data, &errBody) // invalid JSON yields no code
		o.handleRejection(addr, errBody.Code, string(e.Data))
		return
	}
	if e.HasID {
		o.mu.Lock()
		o.lastEventID = e.ID
		o.mu.Unlock()
	}
}

// handleSnapshotPage accumulates a snapshot and checks that it contains every key seen before.
func (o *clusterObserver) handleSnapshotPage(addr string, e httpx.Event) {
	o.mu.Lock()
	defer o.mu.Unlock()
	var page wire.WatchSnapshot
	if err := json.Unmarshal(e.Data, &page); err != nil {
		o.chaos.fail("a watch at %s: %v", addr, err)
		return
	}
	if page.First {
		o.snapshotKeys = map[string]bool{}
	}
	for _, item := range page.Items {
		o.snapshotKeys[item.Key] = true
	}
	if !page.Last {
		return
	}
	for key := range o.seen {
		if !o.snapshotKeys[key] {
			o.chaos.fail("watch at %s restarted without previously seen key %s", addr, key)
		}
	}
	o.seen, o.snapshotKeys = o.snapshotKeys, nil
}

func (o *clusterObserver) handleBatch(addr string, e httpx.Event) {
	o.mu.Lock()
	defer o.mu.Unlock()
	var batch wire.WatchBatch
	if err := json.Unmarshal(e.Data, &batch); err != nil {
		o.chaos.fail("a watch at %s: %v", addr, err)
		return
	}
	for _, change := range batch.Changes {
		if o.seen[change.Key] {
			o.chaos.fail("watch at %s delivered %s twice, again at %s", addr, change.Key, e.ID)
		}
		o.seen[change.Key] = true
	}
}

// checkObservers asserts that every observer sees all acknowledged writes, allowing time for the rotating observer to
// reach an up-to-date node.
func (c *chaos) checkObservers() {
	c.T.Helper()
	for _, obs := range c.observers {
		var missed []string
		for start := time.Now(); time.Since(start) < 30*time.Second; time.Sleep(100 * time.Millisecond) {
			missed = missingKeys(c.Ledger, obs.hasSeen)
			if len(missed) == 0 {
				break
			}
		}
		obs.stop()
		if len(missed) > 0 {
			c.fail("watch at %s missed %d keys: %s", obs.position(), len(missed), strings.Join(missed[:min(len(missed), 5)], ", "))
		}
	}
}

// missingKeys returns the acknowledged keys that an observer has not seen.
func missingKeys(l *framework.Ledger, hasSeen func(key string) bool) (keys []string) {
	l.Mu.Lock()
	defer l.Mu.Unlock()
	for key := range l.Acked {
		if strings.HasPrefix(key, observedPrefix) && !hasSeen(key) {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return keys
}
