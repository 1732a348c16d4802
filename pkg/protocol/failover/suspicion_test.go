package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// gaps returns the times between a node's probes.
func (d *desk) gaps(name string) (out []time.Duration) {
	var last time.Time
	for _, p := range d.probed {
		if p.node != name {
			continue
		}
		if !last.IsZero() {
			out = append(out, p.at.Sub(last))
		}
		last = p.at
	}
	return out
}

func TestSilentNodeIsExpiredRetriedThenDown(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	last := d.now
	d.silent["A"] = true
	d.passes(300 * ms)
	require.False(t, d.doubts("A"), "300 ms are not more than 300 ms")
	d.passes(10 * ms)
	require.True(t, d.doubts("A"))
	d.passes(100 * ms)
	require.Equal(t, []time.Duration{50 * ms, 50 * ms}, d.gaps("A"))
	require.False(t, d.down("A"), "the last probe has time until its deadline")
	d.keep = true
	d.passes(90 * ms)
	require.False(t, d.down("A"))
	d.passes(10 * ms)
	require.True(t, d.down("A"))
	require.Equal(t, 510*ms, d.now.Sub(last))
	retries := d.told("heartbeat expired, retrying")
	require.Len(t, retries, 3)
	for i, e := range retries {
		require.Equal(t, i+1, e.Retry)
		require.Equal(t, 3, e.Retries)
		require.Equal(t, "A", e.Node)
	}
	require.Len(t, d.told("primary down, failing over"), 1)
	require.Equal(t, protocol.UUID("B"), d.promotion().Primary.UUID)
	require.Equal(t, []protocol.UUID{"A"}, d.promotion().Down)
}

func TestAnySignOfLifeClearsASuspicion(t *testing.T) {
	for name, sign := range map[string]func(d *desk){
		"a heartbeat": func(d *desk) { delete(d.silent, "A"); d.beats("A"); d.silent["A"] = true },
		"the answer to the first probe, late": func(d *desk) {
			e := d.probes[0]
			d.probes, d.sent = d.probes[1:], d.sent[1:]
			d.m.ProbeDone(e.Node, e.Probe, ProbeAnswered, *d.nodes["A"], d.now)
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			d.silent["A"] = true
			d.passes(420 * ms) // two probes have failed, and the last one is under way
			sign(d)
			require.False(t, d.doubts("A"))
			d.passes(300 * ms)
			require.False(t, d.doubts("A"), "the suspicion begins again")
			require.Empty(t, d.promotions())
			require.Len(t, d.told("node heard again, suspicion cleared"), 1)
		})
	}
}

func TestRefusedOrClosedHurriesAndCondemnsNobody(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.crashes("A")
	require.Empty(t, d.gaps("A"))
	require.True(t, d.doubts("A"), "at once")
	require.Len(t, d.told("heartbeat connection lost, retrying"), 1)
	d.passes(10 * ms)
	require.False(t, d.down("A"))
	d.passes(10 * ms)
	require.True(t, d.down("A"))
	require.Equal(t, []time.Duration{10 * ms, 10 * ms}, d.gaps("A"), "at every tick of this test")

	// The connection closed, but the node answers: it only reconnected.
	d = at(t, registrytest.Born(t, "A", "B").Reg)
	d.m.ConnClosed("A", boot(1), d.now)
	d.carryOut()
	require.False(t, d.doubts("A"))
	d.passes(time.Second)
	require.Empty(t, d.promotions())

	// Silent at first, then refused: the pauses become short.
	d = at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["A"] = true
	d.passes(320 * ms)
	d.refusing["A"] = true
	d.passes(60 * ms)
	require.Equal(t, []time.Duration{50 * ms, 10 * ms}, d.gaps("A"))
}

// A process may answer a probe, close its heartbeat connection and die. The answer
// comes on another connection, and may arrive last.
func TestAnAnswerFromBeforeTheCloseIsNoSignOfLife(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	pushed := d.m.Ask()
	d.crashes("A")
	require.NoError(t, d.m.HeardAnswer(*d.nodes["A"], pushed, d.now))
	require.True(t, d.doubts("A"))
	d.passes(40 * ms)
	require.True(t, d.down("A"), "as if it had not come")
	require.NoError(t, d.m.HeardAnswer(*d.nodes["A"], pushed, d.now))
	require.True(t, d.down("A"))

	// The process is running, and answers the next probe.
	d = at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["A"] = true
	d.m.ConnClosed("A", boot(1), d.now)
	d.carryOut()
	require.NoError(t, d.m.HeardAnswer(*d.nodes["A"], d.m.Ask(), d.now))
	require.False(t, d.doubts("A"))
	require.NoError(t, d.m.HeardAnswer(*d.nodes["A"], pushed, d.now), "it is heard, and whatever it says counts again")
}

// The answer to a probe from before the close proves nothing, so another probe is sent.
func TestAProbeFromBeforeTheCloseIsSentAgain(t *testing.T) {
	for name, alive := range map[string]bool{"it is dead": false, "it is alive": true} {
		t.Run(name, func(t *testing.T) {
			reg := registrytest.Born(t, "A", "B").Reg
			reg.Settings.Retries = 1
			d := at(t, reg)
			d.silent["A"] = true
			d.passes(310 * ms)
			require.True(t, d.doubts("A"))
			e := d.probes[0]
			d.probes, d.sent = nil, nil
			d.silent["A"] = false
			d.crashes("A")
			d.refusing["A"] = !alive
			d.m.ProbeDone(e.Node, e.Probe, ProbeAnswered, *d.nodes["A"], d.now)
			d.carryOut()
			d.passes(20 * ms)
			require.Equal(t, !alive, d.down("A"))
			require.False(t, d.doubts("A"))
		})
	}
}

func TestConnClosedThatSaysNothing(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.m.ConnClosed("nobody", boot(1), d.now)
	d.m.ConnClosed("A", boot(0), d.now) // of an earlier boot
	require.False(t, d.doubts("A"))
	require.Empty(t, d.m.Effects())
	d.crashes("A")
	d.passes(time.Second)
	d.forget()
	d.m.ConnClosed("A", boot(1), d.now)
	d.carryOut()
	require.Empty(t, d.probed, "it is down already")

	d = deskOf(t, registrytest.Born(t, "A", "B").Reg)
	d.m.ConnClosed("A", boot(1), d.now)
	require.False(t, d.doubts("A"), "not heard yet")
}

func TestNotHeardYetIsNotDown(t *testing.T) {
	d := deskOf(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["A"] = true
	d.passes(300 * ms)
	require.True(t, d.m.Learning(wall.Add(299*ms)))
	require.False(t, d.m.Learning(wall.Add(300*ms)))
	require.Empty(t, d.probed)
	require.Empty(t, d.promotions())
	d.passes(200 * ms)
	require.Empty(t, d.promotions())
	d.passes(10 * ms) // down after the expiry and the retries
	require.Equal(t, protocol.UUID("B"), d.promotion().Primary.UUID)
	require.Equal(t, "not heard since this monitor started", d.told("heartbeat expired, retrying")[0].Detail)
}

func TestMonitorThatSleptLearnsAnew(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["A"], d.silent["B"] = true, true
	d.passes(320 * ms)
	require.True(t, d.doubts("A"))
	d.probes, d.sent = nil, nil
	d.now = d.now.Add(10 * time.Second)
	d.m.Tick(d.now)
	d.carryOut()
	require.False(t, d.doubts("A"))
	require.True(t, d.m.Learning(d.now))
	require.Len(t, d.told("monitor was suspended, waiting for heartbeats before judging any node"), 1)
	d.probed = nil
	d.passes(290 * ms)
	require.Empty(t, d.probed)
	d.silent["A"], d.silent["B"] = false, false
	d.passes(2 * time.Second)
	require.Empty(t, d.promotions())
	require.False(t, d.down("A"))
}

func TestNodeThatReturnsIsUp(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.crashes("B")
	d.passes(100 * ms)
	require.True(t, d.down("B"))
	require.Len(t, d.told("node down"), 1)
	require.Empty(t, d.promotions(), "a standby's end is the primary's business")
	d.refusing["B"] = false
	d.passes(100 * ms)
	require.False(t, d.down("B"))
	require.Len(t, d.told("node is back"), 1)
}

func TestAddressAndPriorityFollowTheNode(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.nodes["B"].Address, d.nodes["B"].Priority = "B:2", 7
	d.passes(100 * ms)
	require.Equal(t, "B:2", d.reg.Nodes["B"].Address)
	require.Equal(t, 7, d.reg.Nodes["B"].Priority)
	require.Len(t, d.proposed, 1)
}

// No node sends heartbeats to this monitor, but all answer its probes. It must still
// detect failures.
func TestNodesThatOnlyAnswerAreJudged(t *testing.T) {
	d := deskOf(t, registrytest.Born(t, "A", "B").Reg)
	d.mute["A"], d.mute["B"] = true, true
	d.passes(1500 * ms)
	require.False(t, d.m.Learning(d.now))
	require.False(t, d.doubts("A"))
	require.Equal(t, "steady", d.m.Prospect(0, d.now).Rule)

	d.forget()
	d.passes(time.Second)
	require.Len(t, d.probed, 20, "each is asked as often as it would send")
	d.silent["A"] = true
	d.passes(700 * ms)
	d.promotes("B", "primary-down")
}

// A node that is down may be started again without this monitor's address.
func TestANodeThatIsDownIsAsked(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.refusing["B"] = true
	d.passes(time.Second)
	require.True(t, d.down("B"))
	d.forget()
	d.passes(3 * time.Second)
	require.Len(t, d.probed, 3)
	delete(d.refusing, "B")
	d.mute["B"] = true
	d.passes(time.Second)
	require.False(t, d.down("B"))
}

func TestWhoSendsHeartbeatsIsNotAsked(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.passes(10 * time.Second)
	d.mute["A"] = true // one heartbeat is late
	d.passes(150 * ms)
	delete(d.mute, "A")
	d.passes(time.Second)
	require.Empty(t, d.probed)
}

// The primary answers this monitor's probes, but can send heartbeats only to another
// monitor. That one must lead.
func TestAMonitorOutOfReachYields(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.mute["A"] = true
	d.passes(time.Second)
	d.forget()
	d.passes(200 * ms)
	require.Contains(t, d.asked, "A", "the other monitors are asked as well")
	d.m.PeerHears("m2", "A", 20*ms, d.now)
	d.passes(500 * ms)
	require.Empty(t, d.yields, "it may just have learnt where this monitor is")
	d.passes(time.Second)
	d.m.PeerHears("m2", "A", 20*ms, d.now)
	d.passes(10 * ms)
	require.Len(t, d.yields, 1)
	require.Equal(t, "m2", d.yields[0].Peer)
	require.Empty(t, d.promotions())

	d = at(t, registrytest.Born(t, "A", "B").Reg)
	d.mute["A"] = true
	d.passes(5 * time.Second)
	require.Empty(t, d.yields, "no other monitor hears it either")
}

// The leader does not hear the primary, but another monitor does. That one must lead,
// and there must be no failover.
func TestDeafLeaderYields(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["A"] = true
	d.passes(320 * ms)
	require.Equal(t, "A", d.asked[0], "the others are asked during the retries")
	d.m.PeerHears("m2", "A", 20*ms, d.now)
	d.passes(300 * ms)
	require.Len(t, d.yields, 1)
	require.Equal(t, "m2", d.yields[0].Peer)
	require.Equal(t, "leader-deaf", d.yields[0].Command.Note.Kind)
	require.Contains(t, d.yields[0].Command.Note.Detail, "monitor m2 does: that monitor leads")
	require.Empty(t, d.promotions())
	d.m.Lead(false, d.now)
	d.passes(10 * time.Second)
	require.Empty(t, d.promotions())
}

// If the leadership transfer fails, the failover follows soon, and the transfer is not
// tried again soon.
func TestHandOverThatFailsIsNotWaitedFor(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["A"] = true
	d.passes(320 * ms)
	d.m.PeerHears("m2", "A", 20*ms, d.now)
	d.passes(200 * ms)
	require.Len(t, d.yields, 1)
	d.passes(yieldWithin)
	d.promotes("B", "primary-down")
	require.Len(t, d.yields, 1)
}

// If another monitor lost the primary at about the same time, the primary is down.
// Answers about other nodes and late answers do not change that.
func TestOneThatIsReallyDownIsFailedOver(t *testing.T) {
	for name, tell := range map[string]func(d *desk){
		"no answer":                func(*desk) {},
		"heard a little later":     func(d *desk) { d.m.PeerHears("m2", "A", 320*ms-150*ms, d.now) },
		"another node is heard":    func(d *desk) { d.m.PeerHears("m2", "B", 0, d.now) },
		"an unknown node is heard": func(d *desk) { d.m.PeerHears("m2", "X", 0, d.now) },
	} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			d.silent["A"] = true
			d.passes(320 * ms)
			tell(d)
			d.passes(400 * ms)
			d.promotes("B", "primary-down")
			require.Empty(t, d.yields)
		})
	}
}

func TestOnlyTheLeaderAsksForThePrimary(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["B"] = true
	d.passes(time.Second)
	require.Empty(t, d.asked, "B is no primary")
	d.m.Lead(false, d.now)
	d.silent["A"] = true
	d.passes(time.Second)
	require.Empty(t, d.asked)
}

func TestSightOfTheOldPrimary(t *testing.T) {
	for name, c := range map[string]struct {
		seen func(silence time.Duration) map[string]int64
		says string
	}{
		"nothing is known":  {func(time.Duration) map[string]int64 { return nil }, "(primary-down)"},
		"another was heard": {func(time.Duration) map[string]int64 { return map[string]int64{"C": 0} }, "(primary-down)"},
		"heard no longer":   {func(s time.Duration) map[string]int64 { return map[string]int64{"A": s.Milliseconds()} }, "; B did not hear A any more either)"},
		"a little later":    {func(s time.Duration) map[string]int64 { return map[string]int64{"A": max(0, s.Milliseconds()-200)} }, "; B did not hear A any more either)"},
		"still heard":       {func(time.Duration) map[string]int64 { return map[string]int64{"A": 0} }, "; B still heard A 500ms after this monitor did)"},
	} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			d.passes(100 * ms)
			silent := d.now
			d.silent["A"] = true
			for range 10 {
				d.nodes["B"].SeenMS = c.seen(d.now.Add(100 * ms).Sub(silent))
				d.passes(100 * ms)
			}
			require.Contains(t, d.promotion().Reason, c.says)
		})
	}
}
