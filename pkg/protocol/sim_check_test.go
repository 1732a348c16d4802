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

// checker checks the invariants after every step. It knows more than any process of the
// cluster.
type checker struct {
	violation string // the first violation

	// byPosition has every record that was ever in a journal, with the position before
	// it. So two journals that agree on a position are known to agree up to it.
	byPosition map[protocol.Position]seenRecord
	starts     map[protocol.Epoch]protocol.ReplicaIncarnation
	// history is the committed history: all records that any replica has applied.
	history []protocol.Position
	// maxCommit is the highest commit seq of any primary.
	maxCommit protocol.Seq
	// maxAcked is the highest acknowledged position, and tops the one of each epoch.
	maxAcked        protocol.Position
	maxAckedByEpoch map[protocol.Epoch]protocol.Position

	// maxRead is the highest seq that a read returned.
	maxRead protocol.Seq

	// clients has the requests and answers of clients, which are checked at the end.
	// With blind, only they are checked.
	clients clients
	// requests has what is known about requests with ids.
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
		w.tracef("BROKEN: %s", c.violation)
	}
}

// appended checks log matching, and that an epoch has only one boot, before the record
// is added to the directory.
func (c *checker) appended(w *simulation, p *process, e entry) {
	k := seenRecord{e.id, p.dir.last()}
	if have, ok := c.byPosition[e.at]; ok && have != k {
		c.fail(w, "%s appends record %d at %s after %s, and record %d after %s was there", p.n.name, e.id, e.at, k.before, have.id, have.before)
	}
	c.byPosition[e.at] = k
	if p.lead != nil && e.by != p.me {
		c.clients.write(e)
	}
	if p.lead == nil || e.by != p.me {
		return
	}
	if by, ok := c.starts[e.at.Epoch]; ok {
		c.fail(w, "%s and %s begin epoch %d", by, p.me, e.at.Epoch)
	}
	c.starts[e.at.Epoch] = p.me
	if top := c.maxAckedBefore(e.at.Epoch); !hasPosition(p.dir, top, len(p.dir.records)) {
		c.fail(w, "%s becomes primary of epoch %d with %s, and %s was acknowledged", p.n.name, e.at.Epoch, p.dir.last(), top)
	}
}

// maxAckedBefore returns the highest position that was acknowledged before an epoch. Later
// epochs may already exist: then a primary of this one can acknowledge nothing.
func (c *checker) maxAckedBefore(e protocol.Epoch) (top protocol.Position) {
	for epoch, at := range c.maxAckedByEpoch {
		if epoch < e && at.Compare(top) > 0 {
			top = at
		}
	}
	return top
}

// hasPosition reports whether the first n records of a journal include the position.
func hasPosition(d *directory, at protocol.Position, n int) bool {
	return at.Seq == 0 || (int(at.Seq) <= n && d.records[at.Seq-1].at == at)
}

// committed checks that all replicas commit the same records.
func (c *checker) committed(w *simulation, p *process, from, to protocol.Seq) {
	if to < from {
		c.fail(w, "%s: the commit seq goes from %d back to %d", p.n.name, from, to)
		return
	}
	if int(to) > p.dir.durable {
		c.fail(w, "%s takes %d for committed, and its disk has %d", p.n.name, to, p.dir.durable)
		return
	}
	if p.core.Role() == protocol.RolePrimary {
		c.maxCommit = max(c.maxCommit, to)
	}
	if to > c.maxCommit {
		c.fail(w, "%s takes %d for committed, and no primary more than %d", p.n.name, to, c.maxCommit)
	}
	for seq := from + 1; seq <= to; seq++ {
		at := p.dir.records[seq-1].at
		if int(seq) <= len(c.history) {
			if c.history[seq-1] != at {
				c.fail(w, "%s applies %s, and %s was applied elsewhere", p.n.name, at, c.history[seq-1])
			}
			continue
		}
		c.history = append(c.history, at)
		c.commitRequest(w, p.dir.records[seq-1])
	}
}

// acknowledged checks a write that is reported to a client.
func (c *checker) acknowledged(w *simulation, p *process, e entry) {
	c.acks++
	c.clients.acknowledge(e)
	for _, u := range w.reg.Maps[0].InSync {
		if d := w.directory(u); d != nil && !w.isRegistryStale() && !hasPosition(d, e.at, d.durable) {
			c.fail(w, "%s acknowledges %s, and %s of the in-sync set has %s (%d durable)", p.n.name, e.at, u, d.last(), d.durable)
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
		c.fail(w, "the record goes from v%d epoch %d back to v%d epoch %d", before.Version, before.Epoch, now.Version, now.Epoch)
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
		c.fail(w, "a prospect with candidate %q and reason %q", p.Candidate, p.Reason)
	}
}

// invariants checks what must hold after every event.
func (c *checker) invariants(w *simulation) {
	rec := w.reg.Maps[0]
	for _, u := range rec.InSync {
		if d := w.directory(u); d != nil && !w.isRegistryStale() && !hasPosition(d, c.maxAcked, d.durable) {
			c.fail(w, "%s was acknowledged, and %s of the in-sync set %v has %s (%d durable)", c.maxAcked, u, rec.InSync, d.last(), d.durable)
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
					c.fail(w, "the view of %s %v lacks %s of the in-sync set %v", p.n.name, view, u, rec.InSync)
				}
			}
		}
	}
}

const (
	// simKeys is the number of keys that clients use. With few keys, a slow disk leaves
	// many concurrent writes of one key, and the linearizability check takes too long.
	simKeys = 64
	// checkTimeout bounds the check of one key.
	checkTimeout = time.Second
)

// clients records the requests and answers of clients. They are checked for
// linearizability, without any knowledge of positions, epochs or journals.
type clients struct {
	history   *history.History
	writes    map[int]*history.Call // by the record's id
	reads     int                   // number of reads
	undecided int                   // keys whose check took too long
}

func newClients() clients {
	return clients{history: history.New(nil), writes: map[int]*history.Call{}}
}

func keyOf(n int) string { return "k" + strconv.Itoa(n%simKeys) }

// write records that a client's write has become a record.
func (c *clients) write(e entry) {
	if e.request != 0 {
		return // requests with ids are checked by their answers
	}
	c.writes[e.id] = c.history.Begin(history.Operation{Kind: history.Write, Key: keyOf(e.id), Value: strconv.Itoa(e.id)})
}

// acknowledge records that the client got the answer.
func (c *clients) acknowledge(e entry) {
	if w := c.writes[e.id]; w != nil { // an epoch-start has no client
		w.Done()
	}
}

// clientRead is a read as its client sees it.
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

// respond returns to the client the value of its key, according to the journal up to a
// record.
func (r *clientRead) respond(d *directory, upTo protocol.Seq) {
	value := ""
	for _, e := range slices.Backward(d.records[:min(int(upTo), len(d.records))]) {
		if e.by == (protocol.ReplicaIncarnation{}) && e.request == 0 && keyOf(e.id) == r.key {
			value = strconv.Itoa(e.id)
			break
		}
	}
	r.call.Shown(value)
}

// acknowledgeable returns the seq up to which clients get answers.
func (p *process) acknowledgeable() protocol.Seq {
	if p.w.ackLocally {
		return protocol.Seq(p.dir.durable)
	}
	return p.commit
}

// checkHistory checks the recorded history of all clients.
func (w *simulation) checkHistory() {
	if w.check.violation != "" {
		return
	}
	v := w.check.clients.history.Check(checkTimeout)
	w.check.clients.undecided = len(v.Undecided)
	if len(v.Broken) > 0 {
		w.check.violation = v.Broken[0]
		w.tracef("BROKEN: %s", w.check.violation)
	}
}

// The histories of clients alone must show a stale read and a lost write.
func TestSimulation_HistoryCheckDetectsInjectedBugs(t *testing.T) {
	testsize.FullOnly(t)
	for name, breakRule := range map[string]func(*simulation){
		"reads without a confirm":          func(w *simulation) { w.skipReadIndex = true },
		"acknowledged by the primary only": func(w *simulation) { w.ackLocally = true },
	} {
		t.Run(name, func(t *testing.T) { requireDetected(t, breakRule, "no order explains its") })
	}
}

// requireDetected requires that the clients' histories show a broken rule, with these
// words, within 200 simulated clusters and with all other checks off.
func requireDetected(t *testing.T, breakRule func(*simulation), words string) {
	t.Helper()
	for seed := range uint64(200) {
		w := newSimulation(seed, false, nil)
		w.check.clientsOnly = true
		breakRule(w)
		w.run()
		if w.check.violation != "" {
			require.Contains(t, w.check.violation, words)
			t.Logf("world %d: %s", seed+1, w.check.violation)
			return
		}
	}
	require.Fail(t, "nothing told")
}

const (
	// requestInterval is the time between two new requests, and requestTimeout how long each
	// is retried.
	requestInterval = 80 * time.Millisecond
	requestTimeout  = 4 * time.Second
)

// request is a write with an id. Its sender repeats it until it is answered.
type request struct {
	id        int
	until     time.Time
	attempt   int
	uncertain bool // an attempt had no answer: its copy may arrive at any time
	done      bool
}

// outcome is the content of an answer: the record, and whether the request was refused
// because of the state.
type outcome struct {
	at       protocol.Position
	rejected bool
}

// requestCheck has what is known about requests, by their ids.
type requestCheck struct {
	committed  map[int]outcome // in the committed history
	responses  map[int]outcome // the answers so far
	notApplied map[int]bool    // the client was told that the write is not and will not be applied
	dedupHits  int             // number of stored answers that were returned
}

func newRequestCheck() requestCheck {
	return requestCheck{committed: map[int]outcome{}, responses: map[int]outcome{}, notApplied: map[int]bool{}}
}

// proxy is the process that a client reached: a monitor's proxy or a client library.
type proxy struct {
	w   *simulation
	rng *rand.Rand // its own, so that all other events of a seed stay the same
	ids int
}

func (w *simulation) startProxy(seed uint64) {
	h := &proxy{w: w, rng: rand.New(rand.NewPCG(seed, 2))}
	w.every(requestInterval, func() bool {
		h.ids++
		h.send(&request{id: h.ids, until: w.now.Add(requestTimeout)})
		return !w.faultFree
	})
}

// send sends one copy. It may be lost, or arrive after later copies.
func (h *proxy) send(r *request) {
	if r.done {
		return
	}
	if !h.w.now.Before(r.until) {
		h.giveUp(r)
		return
	}
	r.attempt++
	attempt := r.attempt
	to := h.target()
	h.transmit(func() { to.handleRequest(h, r, attempt) })
	h.w.after(30*time.Millisecond+time.Duration(h.rng.Int64N(int64(200*time.Millisecond))), func() {
		if !r.done && r.attempt == attempt {
			r.uncertain = true
			h.send(r)
		}
	})
}

// target returns the serving node, or sometimes any other.
func (h *proxy) target() *node {
	for _, n := range h.w.nodes {
		if p := n.process; p != nil && !p.dead && p.core.Serving() && h.rng.IntN(8) > 0 {
			return n
		}
	}
	return h.w.nodes[h.rng.IntN(len(h.w.nodes))]
}

// transmit transports a copy or an answer.
func (h *proxy) transmit(arrive func()) {
	late := time.Duration(0)
	switch h.rng.IntN(24) {
	case 0:
		return
	case 1, 2:
		late = time.Duration(h.rng.Int64N(int64(3 * time.Second)))
	}
	h.w.after(200*time.Microsecond+late, arrive)
}

// giveUp returns the correct error to the client after requestTimeout.
func (h *proxy) giveUp(r *request) {
	r.done = true
	if !r.uncertain {
		h.w.check.reportedNotApplied(h.w, r.id)
	}
}

// rejectedBy handles the answer of a node that is not the primary: this copy is not
// applied.
func (h *proxy) rejectedBy(r *request, attempt int) {
	if !r.done && r.attempt == attempt {
		h.w.after(10*time.Millisecond, func() {
			if r.attempt == attempt {
				h.send(r)
			}
		})
	}
}

// handleRequest handles a copy that arrives at a node.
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

// queuedRequest is a copy of a request that waits for its evaluation, and its sender.
type queuedRequest struct {
	id      int
	respond func(outcome)
}

// evaluateRequests evaluates the requests that have arrived, on the newest state.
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

// dedupLookup returns the stored answer for an id, according to the journal.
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

// respondAfterCommit answers when the state on which a request was evaluated is committed and
// confirmed.
func (p *process) respondAfterCommit(c queuedRequest, o outcome) {
	p.lead.evaluated = append(p.lead.evaluated, evaluatedRequest{p.dir.last().Seq, func() {
		p.join(&pendingRead{done: func() { c.respond(o) }})
	}})
}

// evaluatedRequest is an evaluated request that waits for the commit.
type evaluatedRequest struct {
	on      protocol.Seq
	respond func()
}

// respondCommitted answers the requests whose state is committed now. A replaced primary
// cannot confirm anything, so their senders must repeat them.
func (p *process) respondCommitted() {
	l := p.lead
	for p.core.Serving() && len(l.evaluated) > 0 && l.evaluated[0].on <= p.commit {
		first := l.evaluated[0]
		l.evaluated = l.evaluated[1:]
		first.respond()
	}
}

// failRequest reports a violation by requests, even if other checks are off.
func (c *checker) failRequest(w *simulation, format string, args ...any) {
	blind := c.clientsOnly
	c.clientsOnly = false
	c.fail(w, "request "+format, args...)
	c.clientsOnly = blind
}

// commitRequest checks that an id is applied at most once, and as it was answered.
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
		c.failRequest(w, "%d was answered %+v, and is in the history as %+v", e.request, told, now)
	}
	if c.requests.notApplied[e.request] && !e.rejected {
		c.failRequest(w, "%d was reported as not applied, and is at %s", e.request, e.at)
	}
}

// respondedRequest checks that all answers for an id are the same.
func (c *checker) respondedRequest(w *simulation, id int, o outcome) {
	if before, again := c.requests.responses[id]; again && before != o {
		c.failRequest(w, "%d was answered %+v, and then %+v", id, before, o)
	}
	c.requests.responses[id] = o
	if at, there := c.requests.committed[id]; o.at.Seq > 0 && (!there || at != o) {
		c.failRequest(w, "%d is answered %+v, and the history has %+v", id, o, at)
	}
}

// reportedNotApplied checks that a write which was reported as not applied never is.
func (c *checker) reportedNotApplied(w *simulation, id int) {
	c.requests.notApplied[id] = true
	if o, there := c.requests.committed[id]; there && !o.rejected {
		c.failRequest(w, "%d was reported as not applied, and is at %s", id, o.at)
	}
}

// The answers to requests alone must show two mistakes: looking ids up only in the
// applied state, and not storing refusals.
func TestSimulation_RequestCheckDetectsInjectedBugs(t *testing.T) {
	for name, breakRule := range map[string]func(*simulation){
		"ids in the applied state only": func(w *simulation) { w.dedupAppliedOnly = true },
		"refusals forgotten":            func(w *simulation) { w.skipDedupOfRejections = true },
	} {
		t.Run(name, func(t *testing.T) { requireDetected(t, breakRule, "request ") })
	}
}
