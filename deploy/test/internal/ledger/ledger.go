// Package ledger generates load on a cluster, records every response, and checks the map against those responses. No
// acknowledged write may be lost, no write may be applied twice or partially, and no deleted key may reappear. It also
// checks that the request history is linearizable, which detects stale reads.
//
// Writers retry only when it is safe: after a response stating that nothing was applied, or with a precondition that
// lets the write apply only once. Start with [Ledger] in ledger.go.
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

// Options configures the load. Target and Writers are required.
type Options struct {
	Target   string // URL of a monitor or a node
	Writers  int
	Prefix   string        // prefix of all keys
	Interval time.Duration // delay between a writer's writes
	Padding  int           // maximum variation in value length, in bytes
	// KeyInterval limits each writer to three new keys per interval, so that the map's growth does not depend on the
	// speed of the host. In between, the writer only overwrites a key. Zero means no limit.
	KeyInterval time.Duration
	// Dial opens connections. If nil, connections are unencrypted.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// Counts summarizes the responses that the writers have received.
type Counts struct {
	Acknowledged int
	Rejected     int // attempts that were definitely not applied
	Unknown      int // writes whose outcome is unknown
	Checked      int // requests checked for linearizability
	Undecided    int // keys whose linearizability check timed out
	// LongestGap is the longest time between two acknowledgements within a run.
	LongestGap time.Duration
}

// Ledger runs the writers and records their results. It is safe for concurrent use, except that calls to Run and Check
// must not overlap.
type Ledger struct {
	opts    Options
	http    *http.Client
	writers []*writer
	history *history.History // since the last Check

	mu         sync.Mutex // guards the fields below
	counts     Counts
	lastAck    time.Time // in the current run; zero before the first
	ackedBy    map[kv.Revision]string
	violations []string
}

// New returns an empty Ledger.
func New(opts Options) *Ledger {
	if opts.Dial == nil {
		opts.Dial = (&net.Dialer{Timeout: time.Second}).DialContext
	}
	l := &Ledger{opts: opts, ackedBy: map[kv.Revision]string{}, history: history.New(nil), http: &http.Client{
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

// Run writes until ctx is done and all in-flight requests have completed.
func (l *Ledger) Run(ctx context.Context) {
	l.mu.Lock()
	l.lastAck = time.Time{}
	l.mu.Unlock()
	var wg sync.WaitGroup
	for _, w := range l.writers {
		wg.Go(func() { w.run(ctx) })
	}
	wg.Wait()
	l.http.CloseIdleConnections()
}

// Counts returns the counts so far.
func (l *Ledger) Counts() Counts {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.counts
}

// Violations returns the violations found so far.
func (l *Ledger) Violations() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.violations)
}

func (l *Ledger) addViolation(format string, args ...any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.violations = append(l.violations, fmt.Sprintf(format, args...))
}

// recordAck counts a successful write and checks that its revision is unique.
func (l *Ledger) recordAck(node, revision string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if !l.lastAck.IsZero() {
		l.counts.LongestGap = max(l.counts.LongestGap, now.Sub(l.lastAck))
	}
	l.lastAck = now
	l.counts.Acknowledged++
	at, err := kv.ParseRevision(revision)
	before, known := l.ackedBy[at]
	switch {
	case err != nil || node == "":
		l.violations = append(l.violations, fmt.Sprintf("an acknowledgement comes from node %q at revision %q", node, revision))
	case known: // revisions must be unique
		l.violations = append(l.violations, fmt.Sprintf("revision %s was acknowledged by %s and by %s", at, before, node))
	}
	l.ackedBy[at] = node
}

// countFailure counts a rejected attempt or an unknown outcome.
func (l *Ledger) countFailure(unknown bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if unknown {
		l.counts.Unknown++
	} else {
		l.counts.Rejected++
	}
}

// value returns a writer's nth value: the number followed by deterministic padding.
func (l *Ledger) value(n int) string {
	text := strconv.Itoa(n)
	if l.opts.Padding > 0 {
		text += "." + strings.Repeat("x", n*7919%l.opts.Padding)
	}
	return text
}
