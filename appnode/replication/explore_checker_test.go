package replication

import (
	"fmt"
	"slices"

	"understudy.example/pkg/protocol"
)

// checker verifies the invariants after every step. It retains the global history that they require, which no process
// in the cluster has.
type checker struct {
	violation string // the first violation

	epochs [maxEpochs + 1]epochRecords
	// history is the committed history: every record that any replica has applied.
	history   []protocol.Position
	maxCommit protocol.Seq      // the highest commit seq of any primary
	maxAcked  protocol.Position // the highest acknowledged position
	maxRead   protocol.Seq      // the highest seq returned by a read
}

// epochRecords describes the records of one epoch. Positions are never reused, so they identify records.
type epochRecords struct {
	primary     protocol.ReplicaIncarnation
	before      protocol.Position // the last record of earlier epochs
	first, last protocol.Seq
	acked       protocol.Seq // highest acknowledged seq, or 0
}

func (c *checker) fail(format string, args ...any) {
	if c.violation == "" {
		c.violation = fmt.Sprintf(format, args...)
	}
}

// checkEpochStart checks that an epoch belongs to one incarnation, and that its primary has every acknowledged record
// (leader completeness).
func (c *checker) checkEpochStart(m *machine) {
	epoch := &c.epochs[m.primaryEpoch]
	if epoch.first != 0 {
		c.fail("both %s and %s start epoch %d", epoch.primary, m.self, m.primaryEpoch)
	}
	*epoch = epochRecords{primary: m.self, before: m.last(), first: m.last().Seq + 1, last: m.last().Seq}
	// A delayed configuration can still start the primary of a superseded epoch. That primary may lack later records,
	// but cannot commit anything.
	for e := m.primaryEpoch - 1; e > 0; e-- {
		if acked := (protocol.Position{Epoch: e, Seq: c.epochs[e].acked}); acked.Seq > 0 {
			if !hasPosition(m, acked, len(m.journal)) {
				c.fail("%s becomes primary of epoch %d with %s, but %s was acknowledged", m.self, m.primaryEpoch, m.last(), acked)
			}
			return
		}
	}
}

// checkAppend checks that a primary appends at an unused position.
func (c *checker) checkAppend(m *machine, at protocol.Position) {
	epoch := &c.epochs[at.Epoch]
	if epoch.primary != m.self || at.Seq != epoch.last+1 {
		c.fail("%s appends %s, but %s appended up to %d", m.self, at, epoch.primary, epoch.last)
	}
	epoch.last = at.Seq
}

// checkReplicated checks Raft's log matching property. It must be called before the record is added to the journal.
func (c *checker) checkReplicated(m *machine, at protocol.Position) {
	epoch := &c.epochs[at.Epoch]
	before := protocol.Position{Epoch: at.Epoch, Seq: at.Seq - 1}
	if at.Seq == epoch.first {
		before = epoch.before
	}
	if m.last() != before {
		c.fail("%s appends %s after %s, but it was created after %s", m.self, at, m.last(), before)
	}
}

// hasPosition reports whether the first n records of m's journal include at.
func hasPosition(m *machine, at protocol.Position, n int) bool {
	return at.Seq == 0 || (int(at.Seq) <= n && m.journal[at.Seq-1].at == at)
}

// checkCommit checks that all replicas commit the same records.
func (c *checker) checkCommit(m *machine, from, to protocol.Seq) {
	switch {
	case to < from:
		c.fail("%s: commit seq regresses from %d to %d", m.self, from, to)
		return
	case int(to) > m.durable:
		c.fail("%s commits %d but has synced only %d", m.self, to, m.durable)
		return
	}
	if m.core.Role() == protocol.RolePrimary {
		c.maxCommit = max(c.maxCommit, to)
	}
	if to > c.maxCommit {
		c.fail("%s commits %d, but no primary committed past %d", m.self, to, c.maxCommit)
	}
	for seq := from + 1; seq <= to; seq++ {
		at := m.journal[seq-1].at
		if int(seq) > len(c.history) {
			c.history = append(c.history, at)
		} else if c.history[seq-1] != at {
			c.fail("%s applies %s, but %s was applied elsewhere", m.self, at, c.history[seq-1])
		}
	}
}

func (c *checker) recordAck(at protocol.Position) {
	c.epochs[at.Epoch].acked = at.Seq
	if at.Compare(c.maxAcked) > 0 {
		c.maxAcked = at
	}
}

func (c *checker) checkConfigChange(before, now protocol.MapConfig) {
	if (now.Version <= before.Version && (now.Epoch != before.Epoch || !slices.Equal(now.InSync, before.InSync))) ||
		now.Version < before.Version || now.Epoch < before.Epoch {
		c.fail("configuration changes from v%d epoch %d to v%d epoch %d", before.Version, before.Epoch, now.Version, now.Epoch)
	}
	if now.Epoch > before.Epoch && before.Epoch > 0 && !slices.Equal(now.InSync, before.InSync) {
		c.fail("the promotion to epoch %d changes the in-sync set from %v to %v", now.Epoch, before.InSync, now.InSync)
	}
	if now.Epoch == before.Epoch && before.Epoch > 0 && now.Primary != before.Primary {
		c.fail("epoch %d goes from %s to %s", now.Epoch, before.Primary, now.Primary)
	}
}

// readFloor returns the lowest seq that a read starting now may observe.
func (c *checker) readFloor() protocol.Seq { return max(c.maxAcked.Seq, c.maxRead) }

func (c *checker) checkRead(m *machine, r pendingRead) {
	if r.readSeq < r.floor {
		c.fail("%s serves a read at %d, but %d was acknowledged or read before it started", m.self, r.readSeq, r.floor)
	}
	if int(r.readSeq) > len(c.history) {
		c.fail("%s serves a read at %d, but only %d are committed", m.self, r.readSeq, len(c.history))
	}
	c.maxRead = max(c.maxRead, r.readSeq)
}

// checkInvariants checks the conditions that must hold after every step.
func (s *clusterState) checkInvariants() {
	check, cfg := &s.checker, s.config()
	for _, u := range cfg.InSync {
		if m := s.directory(u); m != nil && !hasPosition(m, check.maxAcked, m.durable) {
			check.fail("%s was acknowledged, but %s of in-sync set %v has %s (%d durable)", check.maxAcked, u, cfg.InSync, m.last(), m.durable)
		}
	}
	for _, m := range s.machines[:s.b.nodes] {
		s.checkCachedReads(m)
		if m.core.Serving() {
			if by := check.epochs[m.core.AcceptedEpoch()].primary; by != m.self {
				check.fail("%s serves epoch %d of %s", m.self, m.core.AcceptedEpoch(), by)
			}
			if c := m.core.Commit(); c == 0 || m.journal[c-1].at.Epoch != m.core.AcceptedEpoch() {
				check.fail("%s serves epoch %d before its start is committed: %d is", m.self, m.core.AcceptedEpoch(), c)
			}
		}
		if m.core.primary == nil || cfg.Primary != m.self || cfg.Epoch != m.core.AcceptedEpoch() {
			continue
		}
		for _, u := range cfg.InSync {
			if u != m.self.UUID && !m.core.Primary().InMaximalSet(u) {
				check.fail("maximal set of %s %v lacks %s of the in-sync set %v", m.self, m.core.Primary().MaximalSet(), u, cfg.InSync)
			}
		}
	}
}
