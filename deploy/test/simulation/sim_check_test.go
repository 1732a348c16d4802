package simulation

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/protocol"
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
	switchovers, gracefulStops     int
	restores                       int
	replacements, rebuilds         int
	degradedFailovers              int
}

type seenRecord struct {
	id     int
	before protocol.Position
}

func newChecker() checker {
	return checker{
		byPosition: map[protocol.Position]seenRecord{}, starts: map[protocol.Epoch]protocol.ReplicaIncarnation{},
		maxAckedByEpoch: map[protocol.Epoch]protocol.Position{}, clients: newClients(), requests: newRequestCheck(),
	}
}

func (c *checker) fail(sim *simulation, format string, args ...any) {
	if c.violation == "" && !c.clientsOnly {
		c.violation = fmt.Sprintf(format, args...)
		sim.tracef("VIOLATION: %s", c.violation)
	}
}

// checkAppend checks log matching, and that each epoch belongs to one incarnation. It must be called before e is added
// to the directory.
func (c *checker) checkAppend(sim *simulation, p *process, e entry) {
	k := seenRecord{e.id, p.dir.last()}
	if existing, ok := c.byPosition[e.at]; ok && existing != k {
		c.fail(sim, "%s appends record %d at %s after %s, but record %d was appended there after %s", p.n.name, e.id, e.at,
			k.before, existing.id, existing.before)
	}
	c.byPosition[e.at] = k
	if p.primary != nil && e.startedBy != p.self {
		c.clients.write(e)
	}
	if p.primary == nil || e.startedBy != p.self {
		return
	}
	if by, ok := c.starts[e.at.Epoch]; ok {
		c.fail(sim, "both %s and %s start epoch %d", by, p.self, e.at.Epoch)
	}
	c.starts[e.at.Epoch] = p.self
	if highest := c.maxAckedBefore(e.at.Epoch); !hasPosition(p.dir, highest, len(p.dir.records)) {
		c.fail(sim, "%s becomes primary of epoch %d with %s, but %s was acknowledged", p.n.name, e.at.Epoch, p.dir.last(), highest)
	}
}

// maxAckedBefore returns the highest position acknowledged in an epoch before e. Later epochs are ignored: if one
// exists, the primary of e cannot acknowledge anything.
func (c *checker) maxAckedBefore(e protocol.Epoch) (highest protocol.Position) {
	for epoch, at := range c.maxAckedByEpoch {
		if epoch < e && at.Compare(highest) > 0 {
			highest = at
		}
	}
	return highest
}

// hasPosition reports whether the first n records of d include at.
func hasPosition(d *directory, at protocol.Position, n int) bool {
	return at.Seq == 0 || (int(at.Seq) <= n && d.records[at.Seq-1].at == at)
}

// checkCommit checks that all replicas commit the same records.
func (c *checker) checkCommit(sim *simulation, p *process, from, to protocol.Seq) {
	if to < from {
		c.fail(sim, "%s: commit seq regresses from %d to %d", p.n.name, from, to)
		return
	}
	if int(to) > p.dir.durable {
		c.fail(sim, "%s commits %d but has synced only %d", p.n.name, to, p.dir.durable)
		return
	}
	if p.core.Role() == protocol.RolePrimary {
		c.maxCommit = max(c.maxCommit, to)
	}
	if to > c.maxCommit {
		c.fail(sim, "%s commits %d, but no primary committed past %d", p.n.name, to, c.maxCommit)
	}
	for seq := from + 1; seq <= to; seq++ {
		at := p.dir.records[seq-1].at
		if int(seq) <= len(c.history) {
			if c.history[seq-1] != at {
				c.fail(sim, "%s applies %s, but %s was applied elsewhere", p.n.name, at, c.history[seq-1])
			}
			continue
		}
		c.history = append(c.history, at)
		c.checkRequestCommit(sim, p.dir.records[seq-1])
	}
}

// checkAck checks a write that is being acknowledged to a client.
func (c *checker) checkAck(sim *simulation, p *process, e entry) {
	c.acks++
	c.clients.acknowledge(e)
	for _, u := range sim.reg.Maps[0].InSync {
		if d := sim.directory(u); d != nil && !sim.isRegistryStale() && !hasPosition(d, e.at, d.durable) {
			c.fail(sim, "%s acknowledges %s, but in-sync replica %s has %s (%d durable)", p.n.name, e.at, u, d.last(), d.durable)
		}
	}
	if e.at.Compare(c.maxAcked) > 0 {
		c.maxAcked = e.at
	}
	c.maxAckedByEpoch[e.at.Epoch] = e.at
}

func (c *checker) checkAcceptedEpoch(sim *simulation, d *directory, e protocol.Epoch) {
	if e < d.accepted {
		c.fail(sim, "%s accepts epoch %d after %d", d.uuid, e, d.accepted)
	}
}

func (c *checker) checkConfigChange(sim *simulation, before, now protocol.MapConfig) {
	if now.Version < before.Version || now.Epoch < before.Epoch {
		c.fail(sim, "configuration regresses from v%d epoch %d to v%d epoch %d", before.Version, before.Epoch, now.Version, now.Epoch)
	}
	if now.Epoch > before.Epoch && before.Epoch > 0 && !slices.Equal(now.InSync, before.InSync) && !sim.isRegistryStale() {
		c.fail(sim, "a promotion changes the in-sync set from %v to %v", before.InSync, now.InSync)
	}
	if now.Epoch == before.Epoch && now.Primary != before.Primary {
		c.fail(sim, "epoch %d goes from %s to %s", now.Epoch, before.Primary, now.Primary)
	}
}

func (c *checker) checkPrediction(sim *simulation, p failover.Prediction) {
	if (p.Candidate == "") == (p.Reason.Code == "") {
		c.fail(sim, "prediction has candidate %q and reason %q", p.Candidate, p.Reason)
	}
}

// checkInvariants checks the conditions that must hold after every event.
func (c *checker) checkInvariants(sim *simulation) {
	cfg := sim.reg.Maps[0]
	for _, u := range cfg.InSync {
		if d := sim.directory(u); d != nil && !sim.isRegistryStale() && !hasPosition(d, c.maxAcked, d.durable) {
			c.fail(sim, "%s was acknowledged, but %s of in-sync set %v has %s (%d durable)", c.maxAcked, u, cfg.InSync, d.last(), d.durable)
		}
	}
	for _, n := range sim.nodes {
		p := n.process
		if p == nil || p.dead {
			continue
		}
		if p.core.Serving() {
			c.serves++
			if start := c.starts[p.core.AcceptedEpoch()]; start != p.self {
				c.fail(sim, "%s serves epoch %d of %s", p.n.name, p.core.AcceptedEpoch(), start)
			}
			if at := p.dir.records[p.core.Commit()-1].at; at.Epoch != p.core.AcceptedEpoch() {
				c.fail(sim, "%s serves epoch %d before its start is committed: %s is", p.n.name, p.core.AcceptedEpoch(), at)
			}
		}
		if maximalSet := p.core.Primary().MaximalSet(); maximalSet != nil && cfg.Primary == p.self &&
			cfg.Epoch == p.core.AcceptedEpoch() && !sim.isRegistryStale() {
			for _, u := range cfg.InSync {
				if !slices.Contains(maximalSet, u) {
					c.fail(sim, "maximal set of %s %v lacks %s of the in-sync set %v", p.n.name, maximalSet, u, cfg.InSync)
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

func simKey(n int) string { return "k" + strconv.Itoa(n%simKeys) }

// write records the invocation of the write that produced e.
func (c *clients) write(e entry) {
	if e.request != 0 {
		return // requestCheck covers writes with a request ID
	}
	c.writes[e.id] = c.history.Begin(history.Operation{Kind: history.Write, Key: simKey(e.id), Value: strconv.Itoa(e.id)})
}

// acknowledge records the completion of the write that produced e.
func (c *clients) acknowledge(e entry) {
	if call := c.writes[e.id]; call != nil { // an epoch-start has no client
		call.Done()
	}
}

// clientRead is a read from the client's perspective.
type clientRead struct {
	key  string
	call *history.Call
}

func (c *clients) read() clientRead {
	c.reads++
	r := clientRead{key: simKey(c.reads)}
	r.call = c.history.Begin(history.Operation{Kind: history.Read, Key: r.key})
	return r
}

// respond completes the read with the key's value as of record randDuration.
func (r *clientRead) respond(d *directory, upTo protocol.Seq) {
	value := ""
	for _, e := range slices.Backward(d.records[:min(int(upTo), len(d.records))]) {
		if e.startedBy == (protocol.ReplicaIncarnation{}) && e.request == 0 && simKey(e.id) == r.key {
			value = strconv.Itoa(e.id)
			break
		}
	}
	r.call.Returned(value)
}

// ackLimit returns the highest seq that may be acknowledged to clients.
func (p *process) ackLimit() protocol.Seq {
	if p.sim.ackLocally {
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
	for name, injectBug := range map[string]func(*simulation){
		"reads without a read-index round": func(sim *simulation) { sim.skipReadIndex = true },
		"acknowledged by the primary only": func(sim *simulation) { sim.ackLocally = true },
	} {
		t.Run(name, func(t *testing.T) { requireDetected(t, injectBug, "not linearizable") })
	}
}

// requireDetected injects a bug with injectBug and disables the checks of internal state. Within 200 seeds, the client
// checks must report a violation that contains wantText.
func requireDetected(t *testing.T, injectBug func(*simulation), wantText string) {
	t.Helper()
	for seed := range uint64(200) {
		sim := newSimulation(seed, false, nil)
		sim.check.clientsOnly = true
		injectBug(sim)
		sim.run()
		if sim.check.violation != "" {
			require.Contains(t, sim.check.violation, wantText)
			t.Logf("run %d: %s", seed+1, sim.check.violation)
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
	sim    *simulation
	rng    *rand.Rand // separate, so that it does not perturb a seed's other events
	lastID int
}

func (s *simulation) startProxy(seed uint64) {
	prx := &proxy{sim: s, rng: rand.New(rand.NewPCG(seed, 2))}
	s.every(requestInterval, func() bool {
		prx.lastID++
		prx.send(&request{id: prx.lastID, until: s.now.Add(requestTimeout)})
		return !s.faultFree
	})
}

// send makes one attempt, which may be lost or overtaken by later attempts.
func (p *proxy) send(r *request) {
	if r.done {
		return
	}
	if !p.sim.now.Before(r.until) {
		p.giveUp(r)
		return
	}
	r.attempt++
	attempt := r.attempt
	to := p.target()
	p.transmit(func() { to.handleRequest(p, r, attempt) })
	p.sim.after(30*time.Millisecond+time.Duration(p.rng.Int64N(int64(200*time.Millisecond))), func() {
		if !r.done && r.attempt == attempt {
			r.uncertain = true
			p.send(r)
		}
	})
}

// target returns the serving node, or occasionally a random one.
func (p *proxy) target() *node {
	for _, n := range p.sim.nodes {
		if proc := n.process; proc != nil && !proc.dead && proc.core.Serving() && p.rng.IntN(8) > 0 {
			return n
		}
	}
	return p.sim.nodes[p.rng.IntN(len(p.sim.nodes))]
}

// transmit delivers a request or a response, with random loss and delay.
func (p *proxy) transmit(arrive func()) {
	delay := time.Duration(0)
	switch p.rng.IntN(24) {
	case 0:
		return
	case 1, 2:
		delay = time.Duration(p.rng.Int64N(int64(3 * time.Second)))
	}
	p.sim.after(200*time.Microsecond+delay, arrive)
}

// giveUp fails r after requestTimeout. Unless an attempt is unaccounted for, it reports r as not applied.
func (p *proxy) giveUp(r *request) {
	r.done = true
	if !r.uncertain {
		p.sim.check.checkNotApplied(p.sim, r.id)
	}
}

// handleRejection retries after a node that is not the primary has rejected an attempt without applying it.
func (p *proxy) handleRejection(r *request, attempt int) {
	if !r.done && r.attempt == attempt {
		p.sim.after(10*time.Millisecond, func() {
			if r.attempt == attempt {
				p.send(r)
			}
		})
	}
}

// handleRequest handles the arrival of an attempt at n.
func (n *node) handleRequest(prx *proxy, r *request, attempt int) {
	p := n.process
	if p == nil || p.dead {
		return
	}
	p.event(func() {
		if p.primary == nil || !p.core.Serving() {
			prx.transmit(func() { prx.handleRejection(r, attempt) })
			return
		}
		p.primary.requests = append(p.primary.requests, queuedRequest{r.id, func(o outcome) {
			prx.sim.check.checkResponse(prx.sim, r.id, o)
			prx.transmit(func() { r.done = true })
		}})
		p.startDiskWork()
	})
}

// queuedRequest is an attempt that awaits evaluation, with a callback for the response.
type queuedRequest struct {
	id      int
	respond func(outcome)
}

// evaluateRequests evaluates the queued requests against the latest state, including uncommitted records.
func (p *process) evaluateRequests() {
	for _, c := range p.primary.requests {
		if e, found := p.dedupLookup(c.id); found {
			p.sim.check.requests.dedupHits++
			p.respondAfterCommit(c, outcome{e.at, e.rejected})
			continue
		}
		rejected := p.sim.writes%4 == 0 // depends on earlier writes
		if rejected && p.sim.skipDedupOfRejections {
			p.respondAfterCommit(c, outcome{rejected: true})
			continue
		}
		e := p.appendOne(protocol.ReplicaIncarnation{}, c.id, rejected)
		p.respondAfterCommit(c, outcome{e.at, rejected})
	}
	p.primary.requests = nil
}

// dedupLookup models the deduplication cache by searching the journal for a request ID.
func (p *process) dedupLookup(id int) (entry, bool) {
	state := p.dir.records
	if p.sim.dedupAppliedOnly {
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
	p.primary.evaluated = append(p.primary.evaluated, evaluatedRequest{p.dir.last().Seq, func() {
		p.joinRound(&pendingRead{done: func() { c.respond(o) }})
	}})
}

// evaluatedRequest is a request whose response awaits a commit.
type evaluatedRequest struct {
	seq     protocol.Seq
	respond func()
}

// respondCommitted releases the responses whose state is now committed. A deposed primary cannot complete a read-index
// round, so its clients must retry.
func (p *process) respondCommitted() {
	l := p.primary
	for p.core.Serving() && len(l.evaluated) > 0 && l.evaluated[0].seq <= p.commit {
		first := l.evaluated[0]
		l.evaluated = l.evaluated[1:]
		first.respond()
	}
}

// failRequest reports a deduplication violation, even if clientsOnly is set.
func (c *checker) failRequest(sim *simulation, format string, args ...any) {
	clientsOnly := c.clientsOnly
	c.clientsOnly = false
	c.fail(sim, "request "+format, args...)
	c.clientsOnly = clientsOnly
}

// checkRequestCommit checks that a request is applied at most once, and consistently with its responses.
func (c *checker) checkRequestCommit(sim *simulation, e entry) {
	if e.request == 0 {
		return
	}
	now := outcome{e.at, e.rejected}
	if before, duplicate := c.requests.committed[e.request]; duplicate {
		c.failRequest(sim, "%d is in the history at %s, and again at %s", e.request, before.at, e.at)
	}
	c.requests.committed[e.request] = now
	if response, responded := c.requests.responses[e.request]; responded && response != now {
		c.failRequest(sim, "%d returned %+v, but is in the history as %+v", e.request, response, now)
	}
	if c.requests.notApplied[e.request] && !e.rejected {
		c.failRequest(sim, "%d was reported as not applied, but is at %s", e.request, e.at)
	}
}

// checkResponse checks that all responses to a request are identical.
func (c *checker) checkResponse(sim *simulation, id int, o outcome) {
	if before, seen := c.requests.responses[id]; seen && before != o {
		c.failRequest(sim, "%d returned %+v, and then %+v", id, before, o)
	}
	c.requests.responses[id] = o
	if at, committed := c.requests.committed[id]; o.at.Seq > 0 && (!committed || at != o) {
		c.failRequest(sim, "%d returns %+v, but the history has %+v", id, o, at)
	}
}

// checkNotApplied checks that a write reported as not applied is never applied.
func (c *checker) checkNotApplied(sim *simulation, id int) {
	c.requests.notApplied[id] = true
	if o, committed := c.requests.committed[id]; committed && !o.rejected {
		c.failRequest(sim, "%d was reported as not applied, but is at %s", id, o.at)
	}
}

// The request checks alone must reveal two bugs: deduplicating against applied state only, and not caching rejections.
func TestSimulation_RequestCheckDetectsInjectedBugs(t *testing.T) {
	for name, injectBug := range map[string]func(*simulation){
		"dedup against applied state only": func(sim *simulation) { sim.dedupAppliedOnly = true },
		"rejections not cached":            func(sim *simulation) { sim.skipDedupOfRejections = true },
	} {
		t.Run(name, func(t *testing.T) { requireDetected(t, injectBug, "request ") })
	}
}
