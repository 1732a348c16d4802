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
	broken string // the first violation

	// byPosition has every record that was ever in a journal, with the position before
	// it. So two journals that agree on a position are known to agree up to it.
	byPosition map[protocol.Position]known
	starts     map[protocol.Epoch]protocol.ReplicaIncarnation
	// settled is the committed history: all records that any replica has applied.
	settled []protocol.Position
	// led is the highest commit seq of any primary.
	led protocol.Seq
	// top is the highest acknowledged position, and tops the one of each epoch.
	top  protocol.Position
	tops map[protocol.Epoch]protocol.Position

	// readTop is the highest seq that a read returned.
	readTop protocol.Seq

	// clients has the requests and answers of clients, which are checked at the end.
	// With blind, only they are checked.
	clients clients
	// requests has what is known about requests with ids.
	requests requestCheck
	blind    bool

	acks, failovers, serves, reads int
	switchovers, handOffs          int
	restores                       int
	replacements, adoptions        int
	reliefs                        int
}

type known struct {
	id     int
	before protocol.Position
}

func newChecker() checker {
	return checker{byPosition: map[protocol.Position]known{}, starts: map[protocol.Epoch]protocol.ReplicaIncarnation{}, tops: map[protocol.Epoch]protocol.Position{}, clients: newClients(), requests: newRequestCheck()}
}

func (c *checker) fail(w *world, format string, args ...any) {
	if c.broken == "" && !c.blind {
		c.broken = fmt.Sprintf(format, args...)
		w.tell("BROKEN: %s", c.broken)
	}
}

// appended checks log matching, and that an epoch has only one boot, before the record
// is added to the directory.
func (c *checker) appended(w *world, p *process, e entry) {
	k := known{e.id, p.dir.last()}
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
	if top := c.topBefore(e.at.Epoch); !holds(p.dir, top, len(p.dir.records)) {
		c.fail(w, "%s becomes primary of epoch %d with %s, and %s was acknowledged", p.n.name, e.at.Epoch, p.dir.last(), top)
	}
}

// topBefore returns the highest position that was acknowledged before an epoch. Later
// epochs may already exist: then a primary of this one can acknowledge nothing.
func (c *checker) topBefore(e protocol.Epoch) (top protocol.Position) {
	for epoch, at := range c.tops {
		if epoch < e && at.Compare(top) > 0 {
			top = at
		}
	}
	return top
}

// holds reports whether the first n records of a journal include the position.
func holds(d *directory, at protocol.Position, n int) bool {
	return at.Seq == 0 || (int(at.Seq) <= n && d.records[at.Seq-1].at == at)
}

// committed checks that all replicas commit the same records.
func (c *checker) committed(w *world, p *process, from, to protocol.Seq) {
	if to < from {
		c.fail(w, "%s: the commit seq goes from %d back to %d", p.n.name, from, to)
		return
	}
	if int(to) > p.dir.durable {
		c.fail(w, "%s takes %d for committed, and its disk has %d", p.n.name, to, p.dir.durable)
		return
	}
	if p.core.Role() == protocol.RolePrimary {
		c.led = max(c.led, to)
	}
	if to > c.led {
		c.fail(w, "%s takes %d for committed, and no primary more than %d", p.n.name, to, c.led)
	}
	for seq := from + 1; seq <= to; seq++ {
		at := p.dir.records[seq-1].at
		if int(seq) <= len(c.settled) {
			if c.settled[seq-1] != at {
				c.fail(w, "%s applies %s, and %s was applied elsewhere", p.n.name, at, c.settled[seq-1])
			}
			continue
		}
		c.settled = append(c.settled, at)
		c.settleRequest(w, p.dir.records[seq-1])
	}
}

// acknowledged checks a write that is reported to a client.
func (c *checker) acknowledged(w *world, p *process, e entry) {
	c.acks++
	c.clients.acknowledge(e)
	for _, u := range w.reg.Maps[0].InSync {
		if d := w.directory(u); d != nil && !w.outdated() && !holds(d, e.at, d.durable) {
			c.fail(w, "%s acknowledges %s, and %s of the in-sync set has %s (%d durable)", p.n.name, e.at, u, d.last(), d.durable)
		}
	}
	if e.at.Compare(c.top) > 0 {
		c.top = e.at
	}
	c.tops[e.at.Epoch] = e.at
}

func (c *checker) accepts(w *world, d *directory, e protocol.Epoch) {
	if e < d.accepted {
		c.fail(w, "%s accepts epoch %d after %d", d.uuid, e, d.accepted)
	}
}

func (c *checker) registry(w *world, before, now protocol.MapConfig) {
	if now.Version < before.Version || now.Epoch < before.Epoch {
		c.fail(w, "the record goes from v%d epoch %d back to v%d epoch %d", before.Version, before.Epoch, now.Version, now.Epoch)
	}
	if now.Epoch > before.Epoch && before.Epoch > 0 && !slices.Equal(now.InSync, before.InSync) && !w.outdated() {
		c.fail(w, "a promotion changes the in-sync set from %v to %v", before.InSync, now.InSync)
	}
	if now.Epoch == before.Epoch && now.Primary != before.Primary {
		c.fail(w, "epoch %d goes from %s to %s", now.Epoch, before.Primary, now.Primary)
	}
}

func (c *checker) prediction(w *world, p failover.Prediction) {
	if (p.Candidate == "") == (p.Reason == "") {
		c.fail(w, "a prospect with candidate %q and reason %q", p.Candidate, p.Reason)
	}
}

// always checks what must hold after every event.
func (c *checker) always(w *world) {
	rec := w.reg.Maps[0]
	for _, u := range rec.InSync {
		if d := w.directory(u); d != nil && !w.outdated() && !holds(d, c.top, d.durable) {
			c.fail(w, "%s was acknowledged, and %s of the in-sync set %v has %s (%d durable)", c.top, u, rec.InSync, d.last(), d.durable)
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
		if view := p.core.Primary().MaximalSet(); view != nil && rec.Primary == p.me && rec.Epoch == p.core.Accepted() && !w.outdated() {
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
	asked     int                   // number of reads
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
	c.asked++
	r := clientRead{key: keyOf(c.asked)}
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
	if p.w.forgetful {
		return protocol.Seq(p.dir.durable)
	}
	return p.commit
}

// judge checks the recorded history of all clients.
func (w *world) judge() {
	if w.check.broken != "" {
		return
	}
	v := w.check.clients.history.Check(checkTimeout)
	w.check.clients.undecided = len(v.Undecided)
	if len(v.Broken) > 0 {
		w.check.broken = v.Broken[0]
		w.tell("BROKEN: %s", w.check.broken)
	}
}

// The histories of clients alone must show a stale read and a lost write.
func TestHistoriesTell(t *testing.T) {
	testsize.FullOnly(t)
	for name, breakRule := range map[string]func(*world){
		"reads without a confirm":          func(w *world) { w.hasty = true },
		"acknowledged by the primary only": func(w *world) { w.forgetful = true },
	} {
		t.Run(name, func(t *testing.T) { requireTold(t, breakRule, "no order explains its") })
	}
}

// requireTold requires that the clients' histories show a broken rule, with these
// words, within 200 simulated clusters and with all other checks off.
func requireTold(t *testing.T, breakRule func(*world), words string) {
	t.Helper()
	for seed := range uint64(200) {
		w := newWorld(seed, false, nil)
		w.check.blind = true
		breakRule(w)
		w.play()
		if w.check.broken != "" {
			require.Contains(t, w.check.broken, words)
			t.Logf("world %d: %s", seed+1, w.check.broken)
			return
		}
	}
	require.Fail(t, "nothing told")
}

const (
	// requestEvery is the time between two new requests, and requestHold how long each
	// is retried.
	requestEvery = 80 * time.Millisecond
	requestHold  = 4 * time.Second
)

// request is a write with an id. Its sender repeats it until it is answered.
type request struct {
	id        int
	until     time.Time
	attempt   int
	uncertain bool // an attempt had no answer: its copy may arrive at any time
	over      bool
}

// outcome is the content of an answer: the record, and whether the request was refused
// because of the state.
type outcome struct {
	at       protocol.Position
	rejected bool
}

// requestCheck has what is known about requests, by their ids.
type requestCheck struct {
	settled  map[int]outcome // in the committed history
	answers  map[int]outcome // the answers so far
	withheld map[int]bool    // the client was told that the write is not and will not be applied
	repeats  int             // number of stored answers that were returned
}

func newRequestCheck() requestCheck {
	return requestCheck{settled: map[int]outcome{}, answers: map[int]outcome{}, withheld: map[int]bool{}}
}

// hop is the process that a client reached: a monitor's proxy or a client library.
type hop struct {
	w   *world
	rng *rand.Rand // its own, so that all other events of a seed stay the same
	ids int
}

func (w *world) startHop(seed uint64) {
	h := &hop{w: w, rng: rand.New(rand.NewPCG(seed, 2))}
	w.every(requestEvery, func() bool {
		h.ids++
		h.send(&request{id: h.ids, until: w.now.Add(requestHold)})
		return !w.calm
	})
}

// send sends one copy. It may be lost, or arrive after later copies.
func (h *hop) send(r *request) {
	if r.over {
		return
	}
	if !h.w.now.Before(r.until) {
		h.giveUp(r)
		return
	}
	r.attempt++
	attempt := r.attempt
	to := h.target()
	h.carry(func() { to.take(h, r, attempt) })
	h.w.after(30*time.Millisecond+time.Duration(h.rng.Int64N(int64(200*time.Millisecond))), func() {
		if !r.over && r.attempt == attempt {
			r.uncertain = true
			h.send(r)
		}
	})
}

// target returns the serving node, or sometimes any other.
func (h *hop) target() *node {
	for _, n := range h.w.nodes {
		if p := n.process; p != nil && !p.dead && p.core.Serving() && h.rng.IntN(8) > 0 {
			return n
		}
	}
	return h.w.nodes[h.rng.IntN(len(h.w.nodes))]
}

// carry transports a copy or an answer.
func (h *hop) carry(arrive func()) {
	late := time.Duration(0)
	switch h.rng.IntN(24) {
	case 0:
		return
	case 1, 2:
		late = time.Duration(h.rng.Int64N(int64(3 * time.Second)))
	}
	h.w.after(200*time.Microsecond+late, arrive)
}

// giveUp returns the correct error to the client after requestHold.
func (h *hop) giveUp(r *request) {
	r.over = true
	if !r.uncertain {
		h.w.check.withhold(h.w, r.id)
	}
}

// rejectedBy handles the answer of a node that is not the primary: this copy is not
// applied.
func (h *hop) rejectedBy(r *request, attempt int) {
	if !r.over && r.attempt == attempt {
		h.w.after(10*time.Millisecond, func() {
			if r.attempt == attempt {
				h.send(r)
			}
		})
	}
}

// take handles a copy that arrives at a node.
func (n *node) take(h *hop, r *request, attempt int) {
	p := n.process
	if p == nil || p.dead {
		return
	}
	p.event(func() {
		if p.lead == nil || !p.core.Serving() {
			h.carry(func() { h.rejectedBy(r, attempt) })
			return
		}
		p.lead.requests = append(p.lead.requests, copied{r.id, func(o outcome) {
			h.w.check.respondedRequest(h.w, r.id, o)
			h.carry(func() { r.over = true })
		}})
		p.next()
	})
}

// copied is a copy of a request that waits for its evaluation, and its sender.
type copied struct {
	id   int
	tell func(outcome)
}

// judgeRequests evaluates the requests that have arrived, on the newest state.
func (p *process) judgeRequests() {
	for _, c := range p.lead.requests {
		if e, found := p.remembered(c.id); found {
			p.w.check.requests.repeats++
			p.answerLater(c, outcome{e.at, e.rejected})
			continue
		}
		rejected := p.w.writes%4 == 0 // depends on earlier writes
		if rejected && p.w.amnesic {
			p.answerLater(c, outcome{rejected: true})
			continue
		}
		e := p.appendOne(protocol.ReplicaIncarnation{}, c.id, rejected)
		p.answerLater(c, outcome{e.at, rejected})
	}
	p.lead.requests = nil
}

// remembered returns the stored answer for an id, according to the journal.
func (p *process) remembered(id int) (entry, bool) {
	state := p.dir.records
	if p.w.shortSighted {
		state = state[:p.commit]
	}
	for _, e := range slices.Backward(state) {
		if e.request == id {
			return e, true
		}
	}
	return entry{}, false
}

// answerLater answers when the state on which a request was evaluated is committed and
// confirmed.
func (p *process) answerLater(c copied, o outcome) {
	p.lead.judged = append(p.lead.judged, judgedCopy{p.dir.last().Seq, func() {
		p.join(&pendingRead{done: func() { c.tell(o) }})
	}})
}

// judgedCopy is an evaluated request that waits for the commit.
type judgedCopy struct {
	on   protocol.Seq
	tell func()
}

// tellJudged answers the requests whose state is committed now. A replaced primary
// cannot confirm anything, so their senders must repeat them.
func (p *process) tellJudged() {
	l := p.lead
	for p.core.Serving() && len(l.judged) > 0 && l.judged[0].on <= p.commit {
		first := l.judged[0]
		l.judged = l.judged[1:]
		first.tell()
	}
}

// findRequest reports a violation by requests, even if other checks are off.
func (c *checker) findRequest(w *world, format string, args ...any) {
	blind := c.blind
	c.blind = false
	c.fail(w, "request "+format, args...)
	c.blind = blind
}

// settleRequest checks that an id is applied at most once, and as it was answered.
func (c *checker) settleRequest(w *world, e entry) {
	if e.request == 0 {
		return
	}
	now := outcome{e.at, e.rejected}
	if before, twice := c.requests.settled[e.request]; twice {
		c.findRequest(w, "%d is in the history at %s, and again at %s", e.request, before.at, e.at)
	}
	c.requests.settled[e.request] = now
	if told, responded := c.requests.answers[e.request]; responded && told != now {
		c.findRequest(w, "%d was answered %+v, and is in the history as %+v", e.request, told, now)
	}
	if c.requests.withheld[e.request] && !e.rejected {
		c.findRequest(w, "%d was reported as not applied, and is at %s", e.request, e.at)
	}
}

// respondedRequest checks that all answers for an id are the same.
func (c *checker) respondedRequest(w *world, id int, o outcome) {
	if before, again := c.requests.answers[id]; again && before != o {
		c.findRequest(w, "%d was answered %+v, and then %+v", id, before, o)
	}
	c.requests.answers[id] = o
	if at, there := c.requests.settled[id]; o.at.Seq > 0 && (!there || at != o) {
		c.findRequest(w, "%d is answered %+v, and the history has %+v", id, o, at)
	}
}

// withhold checks that a write which was reported as not applied never is.
func (c *checker) withhold(w *world, id int) {
	c.requests.withheld[id] = true
	if o, there := c.requests.settled[id]; there && !o.rejected {
		c.findRequest(w, "%d was reported as not applied, and is at %s", id, o.at)
	}
}

// The answers to requests alone must show two mistakes: looking ids up only in the
// applied state, and not storing refusals.
func TestRequestsTell(t *testing.T) {
	for name, breakRule := range map[string]func(*world){
		"ids in the applied state only": func(w *world) { w.shortSighted = true },
		"refusals forgotten":            func(w *world) { w.amnesic = true },
	} {
		t.Run(name, func(t *testing.T) { requireTold(t, breakRule, "request ") })
	}
}
