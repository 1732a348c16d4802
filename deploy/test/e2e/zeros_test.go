package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/ledger"
	"understudy.example/pkg/problem"
)

// many gives the load sixteen writers, which read as well.
func (s *story) many() {
	s.ledger = ledger.New(ledger.Options{Target: s.Monitor(), Writers: 16, Prefix: "load/", Pause: 10 * time.Millisecond, Padding: 50, Dial: s.Dial})
}

// happening is what happens to a cluster under load, and is undone.
type happening struct {
	name    string
	happens func(s *story)
}

// TestNoRequestFails has things happen under load, one after the other. Nobody who asks
// the monitor gets anything but the answer of a primary. A primary keeps a standby out for
// longer each time: so the primary changes between what makes a standby leave.
func TestNoRequestFails(t *testing.T) {
	t.Parallel()
	t.Run("processes", func(t *testing.T) {
		tell(t, quickExpiry).noneFails([]happening{
			{"death of the standby", func(s *story) { s.leftOut(func(n string) { s.kill(n) }, func(n string) { s.start(n) }) }},
			{"kill", func(s *story) { s.replace(func(p string) { s.kill(p) }, func(p string) { s.start(p) }) }},
			{"freeze", func(s *story) { s.replace(s.freeze, s.thaw) }},
			{"freeze by an operator", func(s *story) {
				s.replace(func(p string) { s.order("-freeze", p, "-for", "10s") }, s.thaw)
			}},
			{"terminate", func(s *story) { s.replace(s.terminate, func(p string) { s.start(p) }) }},
			{"switchover", func(s *story) { s.replace(s.switchOver, func(string) {}) }},
			{"stop of the standby", func(s *story) { s.leftOut(s.terminate, func(n string) { s.start(n) }) }},
			{"maintenance", func(s *story) {
				s.replace(func(p string) { s.order("-maintenance", p+"=on") }, func(p string) { s.order("-maintenance", p+"=off") })
			}},
		})
	})
	// A node learns the monitor's address, and passes a forwarder by. So there are machines.
	t.Run("cuts", func(t *testing.T) {
		tell(t, quickExpiry, machines).noneFails([]happening{
			{"cut between primary and standby", func(s *story) { s.leftOut(func(string) { s.cutPeers() }, func(string) { s.healPeers() }) }},
			{"cut between primary and monitor", func(s *story) { s.replace(s.cutMonitor, s.healMonitor) }},
			{"cut between standby and monitor", func(s *story) {
				s.cutMonitor(s.standby())
				s.moreAcknowledged(200)
				s.healMonitor(s.standby())
			}},
		})
	})
}

// noneFails has all this happen under load. After each the cluster is whole again, and no
// request has failed.
func (s *story) noneFails(all []happening) {
	s.t.Helper()
	s.many()
	s.write()
	for _, h := range all {
		h.happens(s)
		s.awaitInSync(s.Nodes()...)
		s.moreAcknowledged(50)
		counts := s.ledger.Counts()
		require.Zero(s.t, counts.Refused, "%s: requests that were told that nothing was applied", h.name)
		require.Zero(s.t, counts.Unknown, "%s: requests that were told nothing", h.name)
	}
	s.rest()
	s.settled()
	counts := s.ledger.Counts()
	require.Zero(s.t, counts.Refused+counts.Unknown)
	s.t.Logf("%d writes, the longest time without any %s", counts.Acknowledged, counts.LongestGap)
}

// replace does what makes the primary change, waits for the next one, and undoes it.
func (s *story) replace(do, undo func(primary string)) {
	s.t.Helper()
	before := s.awaitView()
	do(before.Primary)
	if s.awaitSuccessor(before) {
		s.moreAcknowledged(20)
	}
	undo(before.Primary)
}

// leftOut has the standby be left out, and undoes what did it.
func (s *story) leftOut(do, undo func(standby string)) {
	s.t.Helper()
	primary, standby := s.roles()
	do(standby)
	s.awaitInSync(primary)
	s.moreAcknowledged(20)
	undo(standby)
}

// standby is the one of two nodes that is not the primary.
func (s *story) standby() string {
	s.t.Helper()
	if s.mapView().Primary == "app1" {
		return "app2"
	}
	return "app1"
}

func (s *story) terminate(name string) {
	s.t.Helper()
	require.NoError(s.t, s.Terminate(name))
}

// order has the client carry out an order. After a pause of the machine, a monitor may take a node for
// down for a moment, and rightly refuse. Then the rest of the story cannot happen.
func (s *story) order(args ...string) {
	s.t.Helper()
	o := s.client(args...)
	if o.code == problem.ExitRefused && s.paused() {
		s.t.Skipf("the machine has paused, and %v was refused: %s", args, o.stderr)
	}
	require.Zero(s.t, o.code, o.stderr)
}

func (s *story) switchOver(string) {
	s.t.Helper()
	s.roles() // the order is refused while no standby can take over
	s.order("-switchover")
}
