package uiproxy

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/webui"
)

const (
	// searchInterval is the interval between searches while no request fails.
	searchInterval = time.Second
	// preferenceDelay is the current source's head start before a search queries the others. It is also how long a
	// search waits for a better response after the first one.
	preferenceDelay = 400 * time.Millisecond
)

// rank orders processes by their suitability as a source.
type rank int

const (
	rankNone     rank = iota // returned no status
	rankIsolated             // reports no leader, so its status may be stale and admin requests would fail
	rankNode                 // a node that can reach the leader; the web UI may kill it
	rankMonitor              // the leader, or a monitor that can reach it
)

// source is the process that receives the web UI's requests. It is immutable.
type source struct {
	address string
	err     error              // set, with an empty address, if no process responded
	ctx     context.Context    // canceled when this source is replaced
	cancel  context.CancelFunc // cancels chosen
}

// finder selects the backend for the web UI.
//
// Trying each address in turn per request, as addrlist.First does, would not suffice. A hung process never closes an event
// stream, and a partitioned monitor responds with stale data. The command line also often lists only one monitor, so the
// other addresses must be discovered before it fails, even if no browser is connected yet.
//
// A single goroutine therefore polls the current source's status every second. If the response is late or not of the
// highest rank, it also queries all other addresses and picks the best; ties favor the current source. Requests never
// choose a source themselves: after a failure they trigger a search and wait for its result.
//
// From this machine, a discovered address may lead somewhere else, such as a test cluster on loopback. It is accepted
// only if it reports the ID of the cluster that advertised it.
type finder struct {
	client  *http.Client
	seeds   []string // addresses from the command line
	timeout time.Duration
	notify  func(string)

	source    atomic.Pointer[source]
	searchNow wake.Notifier // triggers an immediate search
	searched  wake.Signal   // signaled after each search

	// Owned by the search goroutine.
	discovered []string // discovered monitor and node addresses
	cluster    string   // ID of the cluster that advertised them
}

func newFinder(client *http.Client, o Options) *finder {
	return &finder{client: client, seeds: o.Monitors, timeout: o.Timeout, notify: o.Notify, searchNow: wake.NewNotifier()}
}

// current returns the result of the last search. [finder.update] must have been called at least once.
func (f *finder) current() *source { return f.source.Load() }

// replacement returns the source to try after failed. Unless failed has already been replaced, it blocks until a search
// completes or ctx is done. The result may be the same process.
func (f *finder) replacement(ctx context.Context, failed *source) *source {
	searched := f.searched.Next()
	if f.current() == failed {
		f.searchNow.Notify()
		select {
		case <-searched:
		case <-ctx.Done():
		}
	}
	return f.current()
}

// run searches until ctx is done.
func (f *finder) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-f.searchNow:
		case <-time.After(searchInterval):
		}
		f.update(ctx)
	}
}

// update runs one search and makes its result the current source.
func (f *finder) update(ctx context.Context) {
	defer f.searched.Broadcast()
	old := f.current()
	best := f.search(ctx, old)
	if best.rank > rankIsolated || (best.rank == rankIsolated && len(f.discovered) == 0) {
		f.recordAddresses(best.view)
	}
	next := &source{address: best.address}
	if best.err != nil {
		next = &source{err: fmt.Errorf("no monitor or node is serving the web UI (%s: %w)", best.address, best.err)}
	}
	if old != nil && old.err == nil && next.address == old.address {
		return
	}
	next.ctx, next.cancel = context.WithCancel(ctx)
	f.source.Store(next)
	if old == nil {
		return
	}
	old.cancel()
	switch {
	case ctx.Err() != nil:
	case next.err == nil:
		f.notify("the web UI is now served by " + next.address)
	case old.err == nil:
		f.notify(next.err.Error() + "; retrying until Ctrl-C")
	}
}

// recordAddresses records the addresses in view, except for asynchronous standbys, whose links may be metered.
func (f *finder) recordAddresses(view webui.View) {
	f.cluster, f.discovered = view.Cluster, nil
	for _, m := range view.Monitors {
		f.discovered = append(f.discovered, m.Address)
	}
	for _, n := range view.Nodes {
		if isAsyncStandby := n.HeartbeatTimeoutMS > 0; !isAsyncStandby {
			f.discovered = append(f.discovered, n.Address)
		}
	}
}

// addresses returns the distinct addresses, starting with that of current, which may be nil.
func (f *finder) addresses(current *source) []string {
	var all []string
	if current != nil && current.err == nil {
		all = append(all, current.address)
	}
	for _, address := range slices.Concat(f.seeds, f.discovered) {
		if address != "" && !slices.Contains(all, address) {
			all = append(all, address)
		}
	}
	return all
}

// response is the result of querying one process for its status.
type response struct {
	address string
	view    webui.View
	rank    rank
	err     error // set if rank is rankNone
}

// search returns the best response. If all fail, it prefers a rejection to a connection error, as it is more
// informative.
func (f *finder) search(ctx context.Context, current *source) response {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithTimeoutCause(ctx, f.timeout, errNoResponse)
	defer cancel()

	addresses := f.addresses(current)
	responses := make(chan response, len(addresses))
	queryOthers := sync.OnceFunc(func() {
		for _, address := range addresses[1:] {
			wg.Go(func() { responses <- f.query(ctx, address) })
		}
	})
	wg.Go(func() { responses <- f.query(ctx, addresses[0]) })
	hedgeC := time.After(preferenceDelay)
	var graceC <-chan time.Time // nil until the first successful response
	var best response
	for pending := len(addresses); pending > 0 && best.rank < rankMonitor; {
		select {
		case <-hedgeC:
		case <-graceC:
			return best
		case resp := <-responses:
			pending--
			if best.address == "" || resp.isBetter(best, addresses[0]) {
				best = resp
			}
		}
		if best.rank < rankMonitor {
			queryOthers()
		}
		if best.rank > rankNone && graceC == nil {
			graceC = time.After(preferenceDelay)
		}
	}
	return best
}

// isBetter reports whether a is preferable to other. Ties go to the address first.
func (r response) isBetter(other response, first string) bool {
	switch {
	case r.rank != other.rank:
		return r.rank > other.rank
	case r.rank == rankNone:
		return problem.CodeOf(r.err) != ""
	}
	return r.address == first
}

var (
	errNoResponse      = errors.New("request timed out")
	errClusterMismatch = errors.New("it belongs to another cluster")
)

// query fetches one process's status and ranks it.
func (f *finder) query(ctx context.Context, address string) response {
	resp := response{address: address}
	resp.err = httpx.Call(ctx, f.client, http.MethodGet, address, webui.PathView, nil, &resp.view)
	if urlErr, ok := errors.AsType[*url.Error](resp.err); ok {
		resp.err = urlErr.Err // the wrapper adds only the URL
	}
	switch {
	case resp.err != nil:
	case resp.view.Cluster != f.cluster && !slices.Contains(f.seeds, address):
		resp.err = errClusterMismatch
	case !slices.ContainsFunc(resp.view.Monitors, func(m webui.Monitor) bool { return m.Leader }):
		resp.rank = rankIsolated
	case slices.ContainsFunc(resp.view.Nodes, func(n webui.Node) bool { return n.Address == address }):
		resp.rank = rankNode
	default:
		resp.rank = rankMonitor
	}
	return resp
}
