package protocol_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/testkit/history"
	"understudy.example/pkg/testkit/testsize"
)

// checker verifies the invariants after every step, using global knowledge that no simulated process has.
type checker struct {
	violation string // the first violation

	// byPosition holds every record ever appended, along with its predecessor's position. By induction, two journals
	// that agree on a position agree on the prefix up to it (log matching).
	byPosition map[protocol.Position]seenRecord
	starts     map[protocol.Epoch]protocol.ReplicaIncarnation
	// history is the committed history: every record that any replica has applied.
	history []protocol.Position
	// maxCommit is the highest commit seq of any primary.
	maxCommit protocol.Seq
	// maxAcked is the highest acknowledged position; maxAckedByEpoch tracks it per epoch.
	maxAcked        protocol.Position
	maxAckedByEpoch map[protocol.Epoch]protocol.Position

	// maxRead is the highest seq returned by a read.
	maxRead protocol.Seq

	// clients holds the client history, which is checked at the end of the run. clientsOnly disables the checks of
	// internal state.
	clients clients
	// requests tracks writes that carry a request ID.
	requests    requestCheck
	clientsOnly bool

	acks, failovers, serves, reads int
	switchovers, handOffs          int
	restores                       int
	replacements, rebuilds         int
	degradedFailovers              int
}

type seenRecord struct {
	id     int
	before protocol.Position
}

func newChecker() checker {
	return checker{byPosition: map[protocol.Position]seenRecord{}, starts: map[protocol.Epoch]protocol.ReplicaIncarnation{}, maxAckedByEpoch: map[protocol.Epoch]protocol.Position{}, clients: newClients(), requests: newRequestCheck()}
}

func (c *checker) fail(w *simulation, format string, args ...any) {
	if c.violation == "" && !c.clientsOnly {
		c.violation = fmt.Sprintf(format, args...)
		w.tracef("VIOLATION: %s", c.violation)
	}
}

// appended checks log matching, and that each epoch belongs to one incarnation. It must be called before e is added to
// the directory.
func (c *checker) appended(w *simulation, p *process, e entry) {
	k := seenRecord{e.id, p.dir.last()}
	if have, ok := c.byPosition[e.at]; ok && have != k {
		c.fail(w, "%s appends record %d at %s after %s, but record %d was appended there after %s", p.n.name, e.id, e.at, k.before, have.id, have.before)
	}
	c.byPosition[e.at] = k
	if p.lead != nil && e.by != p.me {
		c.clients.write(e)
	}
	if p.lead == nil || e.by != p.me {
		return
	}
	if by, ok := c.starts[e.at.Epoch]; ok {
		c.fail(w, "both %s and %s start epoch %d", by, p.me, e.at.Epoch)
	}
	c.starts[e.at.Epoch] = p.me
	if top := c.maxAckedBefore(e.at.Epoch); !hasPosition(p.dir, top, len(p.dir.records)) {
		c.fail(w, "%s becomes primary of epoch %d with %s, but %s was acknowledged", p.n.name, e.at.Epoch, p.dir.last(), top)
	}
}

// maxAckedBefore returns the highest position acknowledged in an epoch before e. Later epochs are ignored: if one
// exists, the primary of e cannot acknowledge anything.
func (c *checker) maxAckedBefore(e protocol.Epoch) (top protocol.Position) {
	for epoch, at := range c.maxAckedByEpoch {
		if epoch < e && at.Compare(top) > 0 {
			top = at
		}
	}
	return top
}

// hasPosition reports whether the first n records of d include at.
func hasPosition(d *directory, at protocol.Position, n int) bool {
	return at.Seq == 0 || (int(at.Seq) <= n && d.records[at.Seq-1].at == at)
}

// committed checks that all replicas commit the same records.
func (c *checker) committed(w *simulation, p *process, from, to protocol.Seq) {
	if to < from {
		c.fail(w, "%s: commit seq regresses from %d to %d", p.n.name, from, to)
		return
	}
	if int(to) > p.dir.durable {
		c.fail(w, "%s commits %d but has synced only %d", p.n.name, to, p.dir.durable)
		return
	}
	if p.core.Role() == protocol.RolePrimary {
		c.maxCommit = max(c.maxCommit, to)
	}
	if to > c.maxCommit {
		c.fail(w, "%s commits %d, but no primary committed past %d", p.n.name, to, c.maxCommit)
	}
	for seq := from + 1; seq <= to; seq++ {
		at := p.dir.records[seq-1].at
		if int(seq) <= len(c.history) {
			if c.history[seq-1] != at {
				c.fail(w, "%s applies %s, but %s was applied elsewhere", p.n.name, at, c.history[seq-1])
			}
			continue
		}
		c.history = append(c.history, at)
		c.commitRequest(w, p.dir.records[seq-1])
	}
}

// acknowledged checks a write that is being acknowledged to a client.
func (c *checker) acknowledged(w *simulation, p *process, e entry) {
	c.acks++
	c.clients.acknowledge(e)
	for _, u := range w.reg.Maps[0].InSync {
		if d := w.directory(u); d != nil && !w.isRegistryStale() && !hasPosition(d, e.at, d.durable) {
			c.fail(w, "%s acknowledges %s, but in-sync replica %s has %s (%d durable)", p.n.name, e.at, u, d.last(), d.durable)
		}
	}
	if e.at.Compare(c.maxAcked) > 0 {
		c.maxAcked = e.at
	}
	c.maxAckedByEpoch[e.at.Epoch] = e.at
}

func (c *checker) accepts(w *simulation, d *directory, e protocol.Epoch) {
	if e < d.accepted {
		c.fail(w, "%s accepts epoch %d after %d", d.uuid, e, d.accepted)
	}
}

func (c *checker) registry(w *simulation, before, now protocol.MapConfig) {
	if now.Version < before.Version || now.Epoch < before.Epoch {
		c.fail(w, "configuration regresses from v%d epoch %d to v%d epoch %d", before.Version, before.Epoch, now.Version, now.Epoch)
	}
	if now.Epoch > before.Epoch && before.Epoch > 0 && !slices.Equal(now.InSync, before.InSync) && !w.isRegistryStale() {
		c.fail(w, "a promotion changes the in-sync set from %v to %v", before.InSync, now.InSync)
	}
	if now.Epoch == before.Epoch && now.Primary != before.Primary {
		c.fail(w, "epoch %d goes from %s to %s", now.Epoch, before.Primary, now.Primary)
	}
}

func (c *checker) prediction(w *simulation, p failover.Prediction) {
	if (p.Candidate == "") == (p.Reason == "") {
		c.fail(w, "prediction has candidate %q and reason %q", p.Candidate, p.Reason)
	}
}

// invariants checks the conditions that must hold after every event.
func (c *checker) invariants(w *simulation) {
	rec := w.reg.Maps[0]
	for _, u := range rec.InSync {
		if d := w.directory(u); d != nil && !w.isRegistryStale() && !hasPosition(d, c.maxAcked, d.durable) {
			c.fail(w, "%s was acknowledged, but %s of in-sync set %v has %s (%d durable)", c.maxAcked, u, rec.InSync, d.last(), d.durable)
		}
	}
	for _, n := range w.nodes {
		p := n.process
		if p == nil || p.dead {
			continue
		}
		if p.core.Serving() {
			c.serves++
			if start := c.starts[p.core.Accepted()]; start != p.me {
				c.fail(w, "%s serves epoch %d of %s", p.n.name, p.core.Accepted(), start)
			}
			if at := p.dir.records[p.core.Commit()-1].at; at.Epoch != p.core.Accepted() {
				c.fail(w, "%s serves epoch %d before its start is committed: %s is", p.n.name, p.core.Accepted(), at)
			}
		}
		if view := p.core.Primary().MaximalSet(); view != nil && rec.Primary == p.me && rec.Epoch == p.core.Accepted() && !w.isRegistryStale() {
			for _, u := range rec.InSync {
				if !slices.Contains(view, u) {
					c.fail(w, "maximal set of %s %v lacks %s of the in-sync set %v", p.n.name, view, u, rec.InSync)
				}
			}
		}
	}
}

const (
	// simKeys is the size of the key space. With too few keys, a slow disk causes many concurrent writes per key, which
	// makes the linearizability check too slow.
	simKeys = 64
	// checkTimeout limits the linearizability check of one key.
	checkTimeout = time.Second
)

// clients records client requests and responses for a black-box linearizability check that ignores positions, epochs
// and journals.
type clients struct {
	history   *history.History
	writes    map[int]*history.Call // by record ID
	reads     int                   // number of reads
	undecided int                   // keys whose check timed out
}

func newClients() clients {
	return clients{history: history.New(nil), writes: map[int]*history.Call{}}
}

func keyOf(n int) string { return "k" + strconv.Itoa(n%simKeys) }

// write records the invocation of the write that produced e.
func (c *clients) write(e entry) {
	if e.request != 0 {
		return // requestCheck covers writes with a request ID
	}
	c.writes[e.id] = c.history.Begin(history.Operation{Kind: history.Write, Key: keyOf(e.id), Value: strconv.Itoa(e.id)})
}

// acknowledge records the completion of the write that produced e.
func (c *clients) acknowledge(e entry) {
	if w := c.writes[e.id]; w != nil { // an epoch-start has no client
		w.Done()
	}
}

// clientRead is a read from the client's perspective.
type clientRead struct {
	key  string
	call *history.Call
}

func (c *clients) read() clientRead {
	c.reads++
	r := clientRead{key: keyOf(c.reads)}
	r.call = c.history.Begin(history.Operation{Kind: history.Read, Key: r.key})
	return r
}

// respond completes the read with the key's value as of record upTo.
func (r *clientRead) respond(d *directory, upTo protocol.Seq) {
	value := ""
	for _, e := range slices.Backward(d.records[:min(int(upTo), len(d.records))]) {
		if e.by == (protocol.ReplicaIncarnation{}) && e.request == 0 && keyOf(e.id) == r.key {
			value = strconv.Itoa(e.id)
			break
		}
	}
	r.call.Returned(value)
}

// acknowledgeable returns the highest seq that may be acknowledged to clients.
func (p *process) acknowledgeable() protocol.Seq {
	if p.w.ackLocally {
		return protocol.Seq(p.dir.durable)
	}
	return p.commit
}

// checkHistory checks the client history for linearizability.
func (s *simulation) checkHistory() {
	if s.check.violation != "" {
		return
	}
	v := s.check.clients.history.Check(checkTimeout)
	s.check.clients.undecided = len(v.Undecided)
	if len(v.Violations) > 0 {
		s.check.violation = v.Violations[0]
		s.tracef("VIOLATION: %s", s.check.violation)
	}
}

// The client history alone must reveal a stale read and a lost write.
func TestSimulation_HistoryCheckDetectsInjectedBugs(t *testing.T) {
	testsize.FullOnly(t)
	for name, breakRule := range map[string]func(*simulation){
		"reads without a read-index round": func(w *simulation) { w.skipReadIndex = true },
		"acknowledged by the primary only": func(w *simulation) { w.ackLocally = true },
	} {
		t.Run(name, func(t *testing.T) { requireDetected(t, breakRule, "not linearizable") })
	}
}

// requireDetected injects a bug with breakRule and disables the checks of internal state. Within 200 seeds, the client
// checks must report a violation that contains words.
func requireDetected(t *testing.T, breakRule func(*simulation), words string) {
	t.Helper()
	for seed := range uint64(200) {
		w := newSimulation(seed, false, nil)
		w.check.clientsOnly = true
		breakRule(w)
		w.run()
		if w.check.violation != "" {
			require.Contains(t, w.check.violation, words)
			t.Logf("run %d: %s", seed+1, w.check.violation)
			return
		}
	}
	require.Fail(t, "the injected bug was not detected")
}

const (
	// requestInterval is the time between new requests, and requestTimeout is how long each is retried.
	requestInterval = 80 * time.Millisecond
	requestTimeout  = 4 * time.Second
)

// request is a write with a request ID. Its sender retries it until it gets a response.
type request struct {
	id        int
	until     time.Time
	attempt   int
	uncertain bool // an attempt timed out and may still arrive at any time
	done      bool
}

// outcome is a response: the record's position, and whether the state machine rejected the request.
type outcome struct {
	at       protocol.Position
	rejected bool
}

// requestCheck tracks requests by ID.
type requestCheck struct {
	committed  map[int]outcome // outcomes in the committed history
	responses  map[int]outcome // outcomes returned to clients
	notApplied map[int]bool    // the client was told that the write will never be applied
	dedupHits  int             // responses served from the deduplication cache
}

func newRequestCheck() requestCheck {
	return requestCheck{committed: map[int]outcome{}, responses: map[int]outcome{}, notApplied: map[int]bool{}}
}

// proxy retries requests on behalf of a client, like a monitor's proxy or the client library.
type proxy struct {
	w   *simulation
	rng *rand.Rand // separate, so that it does not perturb a seed's other events
	ids int
}

func (s *simulation) startProxy(seed uint64) {
	h := &proxy{w: s, rng: rand.New(rand.NewPCG(seed, 2))}
	s.every(requestInterval, func() bool {
		h.ids++
		h.send(&request{id: h.ids, until: s.now.Add(requestTimeout)})
		return !s.faultFree
	})
}

// send makes one attempt, which may be lost or overtaken by later attempts.
func (p *proxy) send(r *request) {
	if r.done {
		return
	}
	if !p.w.now.Before(r.until) {
		p.giveUp(r)
		return
	}
	r.attempt++
	attempt := r.attempt
	to := p.target()
	p.transmit(func() { to.handleRequest(p, r, attempt) })
	p.w.after(30*time.Millisecond+time.Duration(p.rng.Int64N(int64(200*time.Millisecond))), func() {
		if !r.done && r.attempt == attempt {
			r.uncertain = true
			p.send(r)
		}
	})
}

// target returns the serving node, or occasionally a random one.
func (p *proxy) target() *node {
	for _, n := range p.w.nodes {
		if proc := n.process; proc != nil && !proc.dead && proc.core.Serving() && p.rng.IntN(8) > 0 {
			return n
		}
	}
	return p.w.nodes[p.rng.IntN(len(p.w.nodes))]
}

// transmit delivers a request or a response, with random loss and delay.
func (p *proxy) transmit(arrive func()) {
	late := time.Duration(0)
	switch p.rng.IntN(24) {
	case 0:
		return
	case 1, 2:
		late = time.Duration(p.rng.Int64N(int64(3 * time.Second)))
	}
	p.w.after(200*time.Microsecond+late, arrive)
}

// giveUp fails r after requestTimeout. Unless an attempt is unaccounted for, it reports r as not applied.
func (p *proxy) giveUp(r *request) {
	r.done = true
	if !r.uncertain {
		p.w.check.reportedNotApplied(p.w, r.id)
	}
}

// rejectedBy retries after a node that is not the primary has rejected an attempt without applying it.
func (p *proxy) rejectedBy(r *request, attempt int) {
	if !r.done && r.attempt == attempt {
		p.w.after(10*time.Millisecond, func() {
			if r.attempt == attempt {
				p.send(r)
			}
		})
	}
}

// handleRequest handles the arrival of an attempt at n.
func (n *node) handleRequest(h *proxy, r *request, attempt int) {
	p := n.process
	if p == nil || p.dead {
		return
	}
	p.event(func() {
		if p.lead == nil || !p.core.Serving() {
			h.transmit(func() { h.rejectedBy(r, attempt) })
			return
		}
		p.lead.requests = append(p.lead.requests, queuedRequest{r.id, func(o outcome) {
			h.w.check.respondedRequest(h.w, r.id, o)
			h.transmit(func() { r.done = true })
		}})
		p.next()
	})
}

// queuedRequest is an attempt that awaits evaluation, with a callback for the response.
type queuedRequest struct {
	id      int
	respond func(outcome)
}

// evaluateRequests evaluates the queued requests against the latest state, including uncommitted records.
func (p *process) evaluateRequests() {
	for _, c := range p.lead.requests {
		if e, found := p.dedupLookup(c.id); found {
			p.w.check.requests.dedupHits++
			p.respondAfterCommit(c, outcome{e.at, e.rejected})
			continue
		}
		rejected := p.w.writes%4 == 0 // depends on earlier writes
		if rejected && p.w.skipDedupOfRejections {
			p.respondAfterCommit(c, outcome{rejected: true})
			continue
		}
		e := p.appendOne(protocol.ReplicaIncarnation{}, c.id, rejected)
		p.respondAfterCommit(c, outcome{e.at, rejected})
	}
	p.lead.requests = nil
}

// dedupLookup models the deduplication cache by searching the journal for a request ID.
func (p *process) dedupLookup(id int) (entry, bool) {
	state := p.dir.records
	if p.w.dedupAppliedOnly {
		state = state[:p.commit]
	}
	for _, e := range slices.Backward(state) {
		if e.request == id {
			return e, true
		}
	}
	return entry{}, false
}

// respondAfterCommit responds once the state that the request was evaluated against is committed and confirmed by a
// read-index round.
func (p *process) respondAfterCommit(c queuedRequest, o outcome) {
	p.lead.evaluated = append(p.lead.evaluated, evaluatedRequest{p.dir.last().Seq, func() {
		p.join(&pendingRead{done: func() { c.respond(o) }})
	}})
}

// evaluatedRequest is a request whose response awaits a commit.
type evaluatedRequest struct {
	on      protocol.Seq
	respond func()
}

// respondCommitted releases the responses whose state is now committed. A deposed primary cannot complete a read-index
// round, so its clients must retry.
func (p *process) respondCommitted() {
	l := p.lead
	for p.core.Serving() && len(l.evaluated) > 0 && l.evaluated[0].on <= p.commit {
		first := l.evaluated[0]
		l.evaluated = l.evaluated[1:]
		first.respond()
	}
}

// failRequest reports a deduplication violation, even if clientsOnly is set.
func (c *checker) failRequest(w *simulation, format string, args ...any) {
	blind := c.clientsOnly
	c.clientsOnly = false
	c.fail(w, "request "+format, args...)
	c.clientsOnly = blind
}

// commitRequest checks that a request is applied at most once, and consistently with its responses.
func (c *checker) commitRequest(w *simulation, e entry) {
	if e.request == 0 {
		return
	}
	now := outcome{e.at, e.rejected}
	if before, twice := c.requests.committed[e.request]; twice {
		c.failRequest(w, "%d is in the history at %s, and again at %s", e.request, before.at, e.at)
	}
	c.requests.committed[e.request] = now
	if told, responded := c.requests.responses[e.request]; responded && told != now {
		c.failRequest(w, "%d returned %+v, but is in the history as %+v", e.request, told, now)
	}
	if c.requests.notApplied[e.request] && !e.rejected {
		c.failRequest(w, "%d was reported as not applied, but is at %s", e.request, e.at)
	}
}

// respondedRequest checks that all responses to a request are identical.
func (c *checker) respondedRequest(w *simulation, id int, o outcome) {
	if before, again := c.requests.responses[id]; again && before != o {
		c.failRequest(w, "%d returned %+v, and then %+v", id, before, o)
	}
	c.requests.responses[id] = o
	if at, there := c.requests.committed[id]; o.at.Seq > 0 && (!there || at != o) {
		c.failRequest(w, "%d returns %+v, but the history has %+v", id, o, at)
	}
}

// reportedNotApplied checks that a write reported as not applied is never applied.
func (c *checker) reportedNotApplied(w *simulation, id int) {
	c.requests.notApplied[id] = true
	if o, there := c.requests.committed[id]; there && !o.rejected {
		c.failRequest(w, "%d was reported as not applied, but is at %s", id, o.at)
	}
}

// The request checks alone must reveal two bugs: deduplicating against applied state only, and not caching rejections.
func TestSimulation_RequestCheckDetectsInjectedBugs(t *testing.T) {
	for name, breakRule := range map[string]func(*simulation){
		"dedup against applied state only": func(w *simulation) { w.dedupAppliedOnly = true },
		"rejections not cached":            func(w *simulation) { w.skipDedupOfRejections = true },
	} {
		t.Run(name, func(t *testing.T) { requireDetected(t, breakRule, "request ") })
	}
}
