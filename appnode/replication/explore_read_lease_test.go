package replication

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// The model's clocks advance in steps of half a read lease. Every holder's clock is as slow as the protocol allows: it
// loses just under 3 ms in two steps.
const (
	clockStep  = 7500 * time.Microsecond
	uptimeStep = 6001 * time.Microsecond
)

func readLeaseScopes() []scope {
	roots := []root{{"joined", joinedState}, {"leased", leasedState}}
	pair := func(b bounds) bounds {
		b.nodes = 2
		b.readLeases = true
		b.writes = 1
		b.maxStale = 1
		b.conns = 1
		return b
	}
	return []scope{
		{"read leases, every step", pair(bounds{fineGrained: true, reads: 2}), roots},
		{"read leases, failover", pair(bounds{epochs: 2, reads: 2, versions: 2, clockSteps: 2}), roots},
		{"read leases, removal", pair(bounds{reads: 2, breaks: 1, versions: 1, clockSteps: 3}), roots},
		{"read leases, restart", pair(bounds{epochs: 2, reads: 1, crashes: 1, versions: 3, clockSteps: 2}), roots[1:]},
	}
}

// TestExploration_ReadLeases is like TestExploration, but has clocks, and both replicas serve reads under read leases.
// Clones and membership changes are not modeled.
func TestExploration_ReadLeases(t *testing.T) {
	for _, c := range readLeaseScopes() {
		t.Run(c.name, func(t *testing.T) { c.explore(t) })
	}
}

// This shows that the assumption about clocks is necessary, and that the model serves reads under a read lease in both
// roles.
func TestExploration_FindsStaleReadWithStoppedClock(t *testing.T) {
	for _, c := range readLeaseScopes()[1:3] {
		c.bounds.uptimeStops = true
		c.bounds.reads = 1
		require.Contains(t, explore(exploreStates, leasedState(&c.bounds)).counterexample, "serves a read at", c.name)
	}
}

// leasedState is like joinedState, but each replica holds a new read lease.
func leasedState(b *bounds) *clusterState {
	s := joinedState(b)
	return s.inCoarseSteps(b, func() {
		s.applyMove(move{kind: moveRead, a: 0})
		s.applyMove(move{kind: moveRead, a: 1})
		s.join(b.nodes)
		s.reads = 0
	})
}

func (s *clusterState) now() time.Time { return testTime.Add(time.Duration(s.clockSteps) * clockStep) }

func (s *clusterState) uptime() time.Duration {
	if s.b.uptimeStops {
		return 0
	}
	return time.Duration(s.clockSteps) * uptimeStep
}

// offerConfig delivers config to node i, and reports whether it was applied or deferred.
func (s *clusterState) offerConfig(i int, config protocol.MapConfig) bool {
	core := s.mutableMachine(i).core
	deferred := core.deferredConfig
	return core.ApplyConfig(config, s.now()) || core.deferredConfig != deferred
}

// advanceClock advances the clocks by one step, and applies the configurations that were waiting for that.
func (s *clusterState) advanceClock() {
	s.clockSteps++
	for i := range s.b.nodes {
		s.mutableMachine(i).core.ApplyDeferredConfig(s.now())
		s.advance(i)
	}
}

// pendingStandbyRead is a read waiting at a standby. It must observe all records up to floor.
type pendingStandbyRead struct {
	StandbyRead
	floor protocol.Seq
}

// checkStandbyReads completes the reads that m can now serve or must reject.
func (s *clusterState) checkStandbyReads(m *machine) {
	var waiting []pendingStandbyRead
	for _, read := range m.standbyReads {
		switch m.core.CheckStandbyRead(&read.StandbyRead, m.core.Commit()) {
		case ReadWaiting:
			waiting = append(waiting, read)
		case ReadReady:
			s.checker.checkRead(m, pendingRead{floor: read.floor, readSeq: m.core.Commit()})
		case ReadRejected:
		}
	}
	m.standbyReads = slices.Clip(waiting)
}

// tableModel is an invalidation table, whose slots cover the records up to a seq.
type tableModel struct {
	validUntil time.Duration
	covered    protocol.Seq
}

// lastTable returns the table of m's process if that is valid, and otherwise that of its predecessor.
func (s *clusterState) lastTable(m *machine) tableModel {
	if until := m.core.ReadableUntil(m.core.Commit()); s.uptime() < until {
		return tableModel{until, m.core.Commit()}
	}
	return m.orphan
}

// checkCachedReads checks that a valid table covers every visible write. A proxy can read it in any state, without an event
// at the replica.
func (s *clusterState) checkCachedReads(m *machine) {
	if !s.b.readLeases || s.b.uptimeStops {
		return
	}

	for _, table := range []tableModel{s.lastTable(m), m.orphan} {
		if floor := s.checker.readFloor(); s.uptime() < table.validUntil && table.covered < floor {
			s.checker.fail("the proxy of %s serves a read at %d, but %d was acknowledged or read", m.self, table.covered, floor)
		}
	}
}

// sendReadLeaseMessages sends the requests and responses that are due at node i.
func (s *clusterState) sendReadLeaseMessages(i int) {
	core := s.mutableMachine(i).core
	for k, conn := range s.conns {
		if conn.broken || conn.primaryClosed {
			continue
		}
		conn = s.mutableConn(k)
		id, queue := conn.sid, &conn.up
		if conn.to == i {
			id, queue = conn.pid, &conn.down
		}

		request, hasRequest := core.NextReadLeaseRequest(id, s.uptime(), 0)
		response, hasResponse := core.NextReadLeaseResponse(id, s.now(), 0, 0)
		if hasRequest || hasResponse {
			*queue = s.enqueue(*queue, message{epoch: conn.epoch, leaseRequest: request, leaseResponse: response})
		}
	}
}

func (p message) hasLeaseResponse() bool { return p.leaseResponse.RequestedAt > 0 }

// handleReadLeaseMessage passes the request and the response in p, if any, to m.
func (s *clusterState) handleReadLeaseMessage(m *machine, conn ConnID, p message) {
	if p.leaseRequest.SentAt > 0 {
		m.core.HandleReadLeaseRequest(conn, p.leaseRequest)
	}
	if p.hasLeaseResponse() {
		if err := m.core.HandleReadLeaseResponse(conn, p.leaseResponse, s.uptime()); err != nil {
			s.checker.fail("%s: %v", m.self, err)
		}
	}
}

// uptimes encodes request times, each of which is a few nanoseconds after a step.
func (f *fingerprinter) uptimes(values ...time.Duration) {
	for _, v := range values {
		f.put(int(v/uptimeStep), int(v%uptimeStep))
	}
}

func (f *fingerprinter) readLease(l *readLease) {
	f.flag(l.enabled, l.requestDue, l.response.Granted)
	f.uptimes(l.incoming.SentAt, l.requestedAt, l.response.RequestedAt, l.receivedAt)
	f.put(int(l.commit))
}

// readLeaseState encodes what read leases add to m, apart from a primary's peers.
func (f *fingerprinter) readLeaseState(m *machine) {
	r := m.core
	f.readLease(&r.standby.readLease)
	f.put(int(protocol.MaxTime(r.boundUntil, testTime).Sub(testTime) / clockStep))
	f.flag(r.deferredConfig != nil)
	if r.deferredConfig != nil {
		f.put(int(r.deferredConfig.Version), int(r.deferredConfig.Epoch), f.set(r.deferredConfig.InSync))
	}

	f.put(int(m.orphan.validUntil/uptimeStep), int(m.orphan.covered), len(m.standbyReads))
	for _, read := range m.standbyReads {
		f.put(int(read.floor), int(read.required))
		f.uptimes(read.lastRequest)
	}
}
