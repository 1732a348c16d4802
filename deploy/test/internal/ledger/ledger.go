// Package ledger puts a cluster under load, records the answer to each request, and checks the map against these
// answers. No acknowledged write may be lost, no write may be applied twice or in part, and no deleted key may
// return. It also checks that the history of all requests is linearizable, which finds stale reads.
//
// The writers repeat a request only if that is safe: after an answer that says that nothing was applied, or with a
// condition that lets it apply only once. Start reading at [Ledger], in ledger.go.
package ledger

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/history"
)

// Options says what to write. Target and Writers are required.
type Options struct {
	Target  string // URL of a monitor or a node
	Writers int
	Prefix  string        // of all keys
	Pause   time.Duration // between two writes of a writer
	Padding int           // bytes by which values vary in length, at most
	// Dial connects; nil connects without encryption.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// Counts summarizes the answers that the writers have received.
type Counts struct {
	Acknowledged int
	Rejected     int // answers and connections that said that nothing was applied
	Unknown      int // writes whose outcome is unknown
	Checked      int // requests in histories that were checked
	Undecided    int // keys whose histories took too long to check
	// LongestGap is the longest time between two acknowledgements within a run.
	LongestGap time.Duration
}

// Ledger runs the writers and keeps their results. Its methods may be called concurrently, except that calls of Run
// and Check must not overlap.
type Ledger struct {
	opts    Options
	http    *http.Client
	writers []*writer
	history *history.History // since the last Check

	mu         sync.Mutex // guards the fields below
	counts     Counts
	lastAck    time.Time // in the present run; zero before the first
	ackers     map[kv.Revision]string
	violations []string
}

// New returns a ledger with nothing written yet.
func New(opts Options) *Ledger {
	if opts.Dial == nil {
		opts.Dial = (&net.Dialer{Timeout: time.Second}).DialContext
	}
	l := &Ledger{opts: opts, ackers: map[kv.Revision]string{}, history: history.New(nil), http: &http.Client{
		Timeout: requestTimeout,
		Transport: &http.Transport{
			DialContext:         opts.Dial,
			MaxIdleConnsPerHost: opts.Writers,
		},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
	for i := range opts.Writers {
		l.writers = append(l.writers, &writer{ledger: l, number: i, prefix: fmt.Sprintf("%sw%d/", opts.Prefix, i)})
	}
	return l
}

// Run writes until ctx ends and every request under way has been answered.
func (l *Ledger) Run(ctx context.Context) {
	l.mu.Lock()
	l.lastAck = time.Time{}
	l.mu.Unlock()
	var running sync.WaitGroup
	for _, w := range l.writers {
		running.Go(func() { w.run(ctx) })
	}
	running.Wait()
	l.http.CloseIdleConnections()
}

// Counts returns the counts so far.
func (l *Ledger) Counts() Counts {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.counts
}

// Violations returns every broken promise that was found so far.
func (l *Ledger) Violations() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.violations)
}

func (l *Ledger) violate(format string, args ...any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.violations = append(l.violations, fmt.Sprintf(format, args...))
}

// acknowledged counts a success, and checks that no other write has its revision.
func (l *Ledger) acknowledged(node, revision string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if !l.lastAck.IsZero() {
		l.counts.LongestGap = max(l.counts.LongestGap, now.Sub(l.lastAck))
	}
	l.lastAck = now
	l.counts.Acknowledged++
	at, err := kv.ParseRevision(revision)
	before, known := l.ackers[at]
	switch {
	case err != nil || node == "":
		l.violations = append(l.violations, fmt.Sprintf("an acknowledgement comes from node %q at revision %q", node, revision))
	case known: // each write has its own
		l.violations = append(l.violations, fmt.Sprintf("revision %s was acknowledged by %s and by %s", at, before, node))
	}
	l.ackers[at] = node
}

// countFailure counts an answer that is no success.
func (l *Ledger) countFailure(unknown bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if unknown {
		l.counts.Unknown++
	} else {
		l.counts.Rejected++
	}
}

// value returns what a writer writes as its n-th value: the number, and bytes
// that anybody can compute again.
func (l *Ledger) value(n int) string {
	text := strconv.Itoa(n)
	if l.opts.Padding > 0 {
		text += "." + strings.Repeat("x", n*7919%l.opts.Padding)
	}
	return text
}
