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
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/webui"
)

const (
	// searchInterval is the time between two searches, unless a request fails.
	searchInterval = time.Second
	// preferenceDelay is how long a search waits for the current source before it asks the others. After the first
	// view it waits as long again for a better one.
	preferenceDelay = 400 * time.Millisecond
)

// rank says how good a source a process is.
type rank int

const (
	rankNone     rank = iota // It has given no view.
	rankIsolated             // Its view names no leader of the monitors, so it may be old, and orders would fail.
	rankNode                 // It is a node that reaches the leader. An order of the page may kill it.
	rankMonitor              // It is a monitor that reaches the leader, or is the leader.
)

// source is the process to which the page's requests go. Its fields never change.
type source struct {
	address string
	err     error              // If no process has answered, this says why, and address is empty.
	chosen  context.Context    // It ends when another source replaces this one.
	cancel  context.CancelFunc // It ends chosen.
}

// finder chooses the source of the page.
//
// Trying the addresses in turn for each request would not be enough. A process that hangs never ends a stream of
// events. A monitor that is cut off from the others answers, but with an old view. And the command line often names
// one monitor only, so the other addresses must be known before it fails, even if no browser shows the page yet.
//
// So one goroutine reads the page's view from the current source each second. If that is not of the best rank, or is
// late, it asks all other addresses too, and chooses the best. Among equals the current source stays. Requests do not
// choose: after a failure they ask for a search at once, and wait for its result.
//
// An address that the cluster names may lead elsewhere from this machine, for example to a cluster for tests on
// loopback. So such an address counts only if its view has the id of the cluster that has named it.
type finder struct {
	client  *http.Client
	given   []string // the addresses of the command line
	timeout time.Duration
	notify  func(string)

	source    atomic.Pointer[source]
	searchNow wake.Notifier // It asks for a search now.
	searched  wake.Signal   // It is sent after each search.

	// Only the goroutine that searches uses these fields.
	learned []string // the addresses of the cluster's monitors and nodes
	cluster string   // the id of the cluster that has named them
}

func newFinder(client *http.Client, o Options) *finder {
	return &finder{client: client, given: o.Monitors, timeout: o.Timeout, notify: o.Notify, searchNow: wake.NewNotifier()}
}

// current returns the result of the last search. [finder.update] must have been called once.
func (f *finder) current() *source { return f.source.Load() }

// replacement returns the source to try after one that has failed. Unless that was replaced already, it waits for the
// end of a search, or of ctx. The result may be the same process.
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

// run searches until ctx ends.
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

// update searches once, and makes the result the current source.
func (f *finder) update(ctx context.Context) {
	defer f.searched.Send()
	old := f.current()
	best := f.search(ctx, old)
	if best.rank > rankIsolated || (best.rank == rankIsolated && len(f.learned) == 0) {
		f.learn(best.view)
	}
	next := &source{address: best.address}
	if best.err != nil {
		next = &source{err: fmt.Errorf("no monitor or node is serving the web UI (%s: %w)", best.address, best.err)}
	}
	if old != nil && old.err == nil && next.address == old.address {
		return
	}
	next.chosen, next.cancel = context.WithCancel(ctx)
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

// learn remembers the addresses in a view. It leaves out followers, whose link may be paid by the byte.
func (f *finder) learn(view webui.View) {
	f.cluster, f.learned = view.Cluster, nil
	for _, m := range view.Monitors {
		f.learned = append(f.learned, m.Address)
	}
	for _, n := range view.Nodes {
		if isAsyncStandby := n.SilenceMS > 0; !isAsyncStandby {
			f.learned = append(f.learned, n.Address)
		}
	}
}

// addresses returns each address once, and that of the current source first. current may be nil.
func (f *finder) addresses(current *source) []string {
	var all []string
	if current != nil && current.err == nil {
		all = append(all, current.address)
	}
	for _, address := range slices.Concat(f.given, f.learned) {
		if address != "" && !slices.Contains(all, address) {
			all = append(all, address)
		}
	}
	return all
}

// response is what a process has answered to the request for its view.
type response struct {
	address string
	view    webui.View
	rank    rank
	err     error // It is set if the rank is rankNone.
}

// search returns the best answer. If there is no view, it prefers a refusal to a failed connection, because that says
// more.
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
	late := time.After(preferenceDelay)
	var enough <-chan time.Time // It is nil until there is a view.
	var best response
	for left := len(addresses); left > 0 && best.rank < rankMonitor; {
		select {
		case <-late:
		case <-enough:
			return best
		case a := <-responses:
			left--
			if best.address == "" || a.isBetter(best, addresses[0]) {
				best = a
			}
		}
		if best.rank < rankMonitor {
			queryOthers()
		}
		if best.rank > rankNone && enough == nil {
			enough = time.After(preferenceDelay)
		}
	}
	return best
}

// isBetter reports whether a is to be preferred to other. first is the address that wins among equals.
func (a response) isBetter(other response, first string) bool {
	switch {
	case a.rank != other.rank:
		return a.rank > other.rank
	case a.rank == rankNone:
		return problem.CodeOf(a.err) != ""
	}
	return a.address == first
}

var (
	errNoResponse   = errors.New("request timed out")
	errOtherCluster = errors.New("it belongs to another cluster")
)

// query reads the view of one process, and ranks it.
func (f *finder) query(ctx context.Context, address string) response {
	a := response{address: address}
	a.err = web.Call(ctx, f.client, http.MethodGet, address, webui.PathView, nil, &a.view)
	if urlErr, ok := errors.AsType[*url.Error](a.err); ok {
		a.err = urlErr.Err // The wrapper adds only the URL.
	}
	switch {
	case a.err != nil:
	case a.view.Cluster != f.cluster && !slices.Contains(f.given, address):
		a.err = errOtherCluster
	case !slices.ContainsFunc(a.view.Monitors, func(m webui.Monitor) bool { return m.Leader }):
		a.rank = rankIsolated
	case slices.ContainsFunc(a.view.Nodes, func(n webui.Node) bool { return n.Address == address }):
		a.rank = rankNode
	default:
		a.rank = rankMonitor
	}
	return a
}
