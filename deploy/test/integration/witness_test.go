package integration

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

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// observedPrefix begins the keys that witnesses watch. Each is written once.
const observedPrefix = "load-"

// clusterObserver watches, through everything: it misses nothing, sees nothing twice, and is
// never told that history is another.
type clusterObserver struct {
	x     *chaos
	at    []string // where it watches, in turn
	stays bool     // for as long as the stream lasts
	end   context.CancelFunc
	work  sync.WaitGroup

	mu    sync.Mutex
	where string
	last  string          // id to go on behind
	seen  map[string]bool // keys
	fresh map[string]bool // of a state that is not complete
}

// startObservers starts one at every monitor, which stays, and one that goes from
// node to node.
func (c *chaos) startObservers() []*clusterObserver {
	var all []*clusterObserver
	begin := func(stays bool, at ...string) {
		w := &clusterObserver{x: c, at: at, stays: stays, seen: map[string]bool{}}
		ctx, cancel := context.WithCancel(context.Background())
		w.end = cancel
		w.work.Go(func() { w.follow(ctx) })
		c.t.Cleanup(w.stop)
		all = append(all, w)
	}
	for _, name := range c.monitorNames() {
		begin(true, monitorAt(name))
	}
	var nodes []string
	for _, name := range c.names() {
		nodes = append(nodes, address(name))
	}
	begin(false, nodes...)
	return all
}

func (o *clusterObserver) stop() {
	o.end()
	o.work.Wait()
}

func (o *clusterObserver) position() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return fmt.Sprintf("%s, behind %s", o.where, o.last)
}

func (o *clusterObserver) saw(key string) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.seen[key]
}

// follow watches one stream after the other.
func (o *clusterObserver) follow(ctx context.Context) {
	for n := 0; ctx.Err() == nil; n++ {
		life, cancel := context.WithCancel(ctx)
		if !o.stays {
			life, cancel = context.WithTimeout(ctx, 2*time.Second)
		}
		o.stream(life, o.at[n%len(o.at)])
		cancel()
		time.Sleep(20 * time.Millisecond)
	}
}

func (o *clusterObserver) stream(ctx context.Context, at string) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+o.x.http.at(at)+wire.PathWatch+"?prefix="+observedPrefix, nil)
	if err != nil {
		o.x.fail("no request for a watch: %v", err)
		return
	}
	o.mu.Lock()
	o.where = at
	if o.last != "" {
		req.Header.Set(web.HeaderLastEventID, o.last)
	}
	o.mu.Unlock()
	res, err := o.x.http.http.Do(req)
	if err != nil {
		return
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		body, _ := io.ReadAll(res.Body) // no code is one as well
		o.rejected(at, web.ParseError(res.StatusCode, res.Header, body).Code, string(body))
		return
	}
	for in := web.NewEventReader(res.Body, 64<<20); ; {
		e, err := in.Next()
		if err != nil {
			return
		}
		o.handleEvent(at, e)
	}
}

// rejected notes that a watch does not go on. The revision that it saw last may be compacted,
// but no replica may lack it: that would be a lost write.
func (o *clusterObserver) rejected(at string, code problem.Code, body string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if code == problem.Compacted {
		o.x.logs.note("a watch at " + at + " is told that it begins anew")
		o.last = ""
	}
	if code == problem.BadRequest {
		o.x.fail("a watch at %s behind %q is answered: %s", at, o.last, body)
		o.last = ""
	}
}

func (o *clusterObserver) handleEvent(at string, e web.Event) {
	switch e.Name {
	case wire.EventSnapshot:
		o.handleSnapshotPage(at, e)
	case wire.EventBatch:
		o.handleBatch(at, e)
	case wire.EventError:
		var told struct{ Code problem.Code }
		_ = json.Unmarshal(e.Data, &told) // no code is one as well
		o.rejected(at, told.Code, string(e.Data))
		return
	}
	if e.HasID {
		o.mu.Lock()
		o.last = e.ID
		o.mu.Unlock()
	}
}

// handleSnapshotPage takes a part of the state. What was seen before is in it.
func (o *clusterObserver) handleSnapshotPage(at string, e web.Event) {
	o.mu.Lock()
	defer o.mu.Unlock()
	var page wire.WatchSnapshot
	if err := json.Unmarshal(e.Data, &page); err != nil {
		o.x.fail("a watch at %s: %v", at, err)
		return
	}
	if page.First {
		o.fresh = map[string]bool{}
	}
	for _, item := range page.Items {
		o.fresh[item.Key] = true
	}
	if !page.Last {
		return
	}
	for key := range o.seen {
		if !o.fresh[key] {
			o.x.fail("a watch at %s begins anew without %s, which it has shown", at, key)
		}
	}
	o.seen, o.fresh = o.fresh, nil
}

func (o *clusterObserver) handleBatch(at string, e web.Event) {
	o.mu.Lock()
	defer o.mu.Unlock()
	var batch wire.WatchBatch
	if err := json.Unmarshal(e.Data, &batch); err != nil {
		o.x.fail("a watch at %s: %v", at, err)
		return
	}
	for _, change := range batch.Changes {
		if o.seen[change.Key] {
			o.x.fail("a watch at %s shows %s twice, the second time at %s", at, change.Key, e.ID)
		}
		o.seen[change.Key] = true
	}
}

// checkObservers requires that each has seen all that was acknowledged, once the one
// that goes about has been where all is known.
func (c *chaos) checkObservers() {
	c.t.Helper()
	for _, w := range c.observers {
		var missed []string
		for began := time.Now(); time.Since(began) < 30*time.Second; time.Sleep(100 * time.Millisecond) {
			missed = c.ledger.missed(w.saw)
			if len(missed) == 0 {
				break
			}
		}
		w.stop()
		if len(missed) > 0 {
			c.fail("a watch at %s has not seen %d keys: %s", w.position(), len(missed), strings.Join(missed[:min(len(missed), 5)], ", "))
		}
	}
}

// missed returns the keys of acknowledged writes that a witness has not seen.
func (l *ledger) missed(saw func(key string) bool) (keys []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for key := range l.done {
		if strings.HasPrefix(key, observedPrefix) && !saw(key) {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return keys
}
