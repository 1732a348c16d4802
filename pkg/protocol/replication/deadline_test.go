package replication

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// tickSlack is how much later a primary that ticks only at its deadlines may react,
// compared with one that ticks each millisecond.
const tickSlack = 130 * ms

// leading is a primary whose standbys answer according to a script. Two of them play
// the same script, and differ only in how often they tick.
type leading struct {
	*scene
	rng   *rand.Rand // for the script only
	often bool
	peers map[protocol.UUID]*answering
	conns ConnID
	later []happening
	ticks int
	armed time.Time // when the next tick is due
	// The process is suspended until asleep, and no client writes until sealed.
	asleep, sealed time.Time
	story          []act
}

// answering is a standby.
type answering struct {
	conn   ConnID // 0: not connected
	lag    time.Duration
	silent time.Time // it sends nothing until then, and afterwards everything at once
}

// act is an action of a primary.
type act struct {
	at   time.Time
	what string
}

func leadingAs(t *testing.T, seed uint64, often bool) *leading {
	t.Helper()
	p := &leading{scene: replicaOf(t, of("A", 1), Saved{}), rng: rand.New(rand.NewPCG(seed, 1)), often: often, peers: map[protocol.UUID]*answering{"B": {}, "C": {}}}
	p.held = true
	p.r.Record(rec(1, 1, of("A", 1), "A"), p.now)
	p.carriesOut()
	p.writes(1)
	p.carriesOut()
	for _, u := range []protocol.UUID{"B", "C"} {
		p.dials(u)
	}
	every := []time.Duration{7 * ms, 40 * ms, 333 * ms, time.Hour}[p.rng.IntN(4)]
	p.in(every, func() { p.appendsEvery(every) })
	return p
}

func (p *leading) in(d time.Duration, do func()) {
	p.later = append(p.later, happening{p.now.Add(d), do})
	slices.SortStableFunc(p.later, func(a, b happening) int { return a.at.Compare(b.at) })
}

// runs lets time pass.
func (p *leading) runs(long time.Duration) {
	for end := p.now.Add(long); p.now.Before(end); {
		tick := p.now.Truncate(ms).Add(ms)
		for len(p.later) > 0 && p.later[0].at.Before(tick) {
			h := p.later[0]
			p.later = p.later[1:]
			if h.at.After(p.now) {
				p.now = h.at
			}
			if p.now.Before(p.asleep) {
				p.in(p.asleep.Sub(p.now)+ms/2, h.do)
				continue
			}
			h.do()
			if p.r.Pending() { // as in production, effects are the only other reason to wake up
				p.carriesOut()
				p.armed = p.r.NextTick()
			}
		}
		if p.now = tick; p.now.Before(p.asleep) || !p.often && p.armed.After(p.now) {
			continue
		}
		p.ticks++
		p.r.Tick(p.now)
		if p.r.Primary().ConfirmDue(p.now) {
			p.confirms(p.r.Primary().NextConfirm(p.now))
		}
		p.carriesOut()
		p.armed = p.r.NextTick()
	}
}

// carriesOut carries out the effects, and records them.
func (p *leading) carriesOut() {
	for p.r.Pending() {
		for _, e := range slices.Clone(p.r.Effects()) {
			switch e.Kind {
			case EffectPersistEpoch:
				p.accepted = e.Epoch
			case EffectSettle:
				p.r.Settled(p.accepted, p.now)
			case EffectPropose:
				p.tells(fmt.Sprint("asks for ", e.Change.InSync, ": ", e.Change.Reason))
				p.in(3*ms, func() { p.applies(e.Change) })
			case EffectLog:
				p.tells(fmt.Sprint(e.Peer, ": ", e.Text))
			case EffectServe, EffectSealed, EffectReopen:
				p.tells(fmt.Sprint("effect ", e.Kind))
			case EffectEndRole, EffectBeginPrimary, EffectBeginStandby, EffectDropPeer:
			}
		}
	}
}

// tells records an action, except a repeated request.
func (p *leading) tells(what string) {
	if n := len(p.story); n == 0 || p.story[n-1].what != what {
		p.story = append(p.story, act{p.now, what})
	}
}

func (p *leading) applies(c protocol.ChangeInSync) {
	if r := p.r.MapConfig(); c.Version == r.Version {
		r.Version++
		r.InSync, r.Addresses = c.InSync, homes(c.InSync)
		p.r.Record(r, p.now)
	}
}

// answers makes a standby send a message on its connection when its time comes.
func (p *leading) answers(u protocol.UUID, do func(c ConnID)) {
	b := p.peers[u]
	c := b.conn
	at := later(p.now.Add(b.lag), b.silent)
	p.in(at.Sub(p.now), func() {
		if c != 0 && b.conn == c {
			do(c)
		}
	})
}

func (p *leading) dials(u protocol.UUID) {
	b := p.peers[u]
	p.conns++
	b.conn = p.conns
	p.r.Registered(map[protocol.UUID]protocol.Place{"B": {Boot: boot(1), Address: "B:1"}, "C": {Boot: boot(1), Address: "C:1"}, "D": {Boot: boot(1), Address: "D:1"}})
	last := p.r.Commit()
	require.Empty(p.t, p.r.Primary().Hello(b.conn, Hello{UUID: u, Boot: boot(1), Epoch: 1, Last: last, Boundaries: p.r.Boundaries()}, p.now).Refused)
	p.acknowledges(u)
	p.confirm(u, p.r.Primary().ConfirmNumber())
}

func (p *leading) acknowledges(u protocol.UUID) {
	seq := p.r.Last().Seq
	p.answers(u, func(c ConnID) { p.r.Primary().Acked(c, 1, Ack{Seq: seq}, p.now) })
}

func (p *leading) confirm(u protocol.UUID, n uint64) {
	p.answers(u, func(c ConnID) { p.r.Primary().Confirmed(c, 1, n, p.now) })
}

func (p *leading) confirms(n uint64) {
	p.confirm("B", n)
	p.confirm("C", n)
}

func (p *leading) appendsEvery(every time.Duration) {
	p.in(every, func() { p.appendsEvery(every) })
	if p.now.Before(p.sealed) {
		return
	}
	p.r.Appended(protocol.Position{Epoch: 1, Seq: p.r.Last().Seq + 1}, p.now)
	p.r.Synced(p.r.Last().Seq, p.now)
	p.acknowledges("B")
	p.acknowledges("C")
}

// mishap chooses a fault. The durations keep a distance from the limits at which they
// begin to matter, so that a small delay does not change the result.
func (p *leading) mishap() func() {
	b := p.peers["B"]
	some := func(of ...time.Duration) time.Duration { return of[p.rng.IntN(len(of))] }
	switch p.rng.IntN(5) {
	case 0, 1:
		long := some(30*ms, 200*ms, 350*ms, 800*ms)
		return func() { b.silent = p.now.Add(long) }
	case 2:
		away := some(20*ms, 200*ms, 700*ms)
		return func() {
			p.r.Primary().PeerGone(b.conn, p.now)
			b.conn = 0
			p.in(away, func() { p.dials("B") })
		}
	case 3:
		return func() {
			p.sealed = p.now.Add(DefaultConfig().SealFor + tickSlack)
			_ = p.r.Primary().Seal(1, "C", p.now) // a refusal shows in the recorded actions
		}
	default:
		long := some(50*ms, 400*ms, 1300*ms)
		return func() { p.asleep = p.now.Add(long) }
	}
}

// alike plays a script with both primaries, and requires the same actions within slack.
// It returns the actions, and the number of ticks of the one that ticks at its
// deadlines.
func alike(t *testing.T, seed uint64, long, slack time.Duration, script func(p *leading)) (story []act, ticks int) {
	t.Helper()
	often, seldom := leadingAs(t, seed, true), leadingAs(t, seed, false)
	whats := [2][]string{}
	for i, p := range []*leading{often, seldom} {
		script(p)
		p.runs(long)
		for _, a := range p.story {
			whats[i] = append(whats[i], a.what)
		}
	}
	require.Equal(t, whats[0], whats[1], "world %d", seed)
	for i, a := range often.story {
		late := seldom.story[i].at.Sub(a.at)
		require.LessOrEqual(t, late.Abs(), slack, "world %d: %s", seed, a.what)
	}
	return seldom.story, seldom.ticks
}

func TestAPrimaryThatTicksAtItsDeadlinesDoesTheSame(t *testing.T) {
	ticks, acts := 0, 0
	const worlds, each = 30, 13 * time.Second
	for seed := range uint64(worlds) {
		story, n := alike(t, seed, each, tickSlack, func(p *leading) {
			for at := time.Second; at < 9*time.Second; at += 2500 * ms {
				p.in(at+time.Duration(p.rng.IntN(1000))*ms+ms/2, p.mishap())
			}
		})
		ticks, acts = ticks+n, acts+len(story)
	}
	require.Greater(t, acts, 12*worlds, "the worlds are too quiet to tell anything")
	require.Less(t, ticks, worlds*int(each/ms)/15, "it ticks about as often as without deadlines")
	t.Logf("%d acts, %d of %d ticks", acts, ticks, worlds*int(each/ms))
}

// A standby can be slow by many short waits, most of which begin and end between two
// ticks. They must count too.
func TestWaitsBetweenTwoTicksCount(t *testing.T) {
	for _, c := range []struct {
		lag     time.Duration
		removed bool
	}{{30 * ms, false}, {50 * ms, false}, {75 * ms, true}, {85 * ms, true}, {120 * ms, true}, {200 * ms, true}} {
		for seed := range uint64(4) {
			story, _ := alike(t, seed, 9*time.Second, 400*ms, func(p *leading) {
				p.in(time.Second, func() { p.peers["B"].lag = c.lag })
				p.in(6*time.Second, func() { p.peers["B"].lag = 0 })
			})
			removed := slices.ContainsFunc(story, func(a act) bool { return a.what == "asks for [A C]: it is too slow" })
			require.Equal(t, c.removed, removed, "one that takes %s, in world %d", c.lag, seed)
		}
	}
}

// happening is an event for both monitors.
type happening struct {
	at time.Time
	do func()
}
