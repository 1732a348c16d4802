package store

import (
	"encoding/binary"
	"fmt"
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// RevisionBump is added to the revision after acknowledged writes may have been lost. No client can then have seen one of the
// new revisions with another state.
const RevisionBump = kv.RevisionBump

// maxBumpEpoch caps the epoch in [epochRevision], so that revisions stay well within 64 bits.
const maxBumpEpoch = 1 << 22

// maxForks is how many forks a map remembers. They are needed only for stored answers, which expire within minutes.
const maxForks = 8

// fork describes a forced takeover or adoption, in which acknowledged writes may have been lost.
//
// The lost primary may have used the revisions after known for other states, and clients may have seen those. If the
// map simply continued, a condition on such a revision could hold for a value that the client has never read. So the
// map skips the revisions between known and leap. Those that it has used itself move to after leap. They keep their
// order, because a queue for a lock is ordered by the revisions of its keys. See section 1 of pkg/kv/DESIGN.md.
type fork struct{ known, resume kv.Revision }

// AppendFork appends the payload of an epoch-start record after acknowledged writes may have been lost. known is the
// last revision that is certainly unchanged. Keys that changed after it get new revisions, because clients may have
// seen other values under the old ones.
func AppendFork(b []byte, known kv.Revision) []byte { return binary.AppendUvarint(b, uint64(known)) }

// ApplyEpochStart applies an epoch-start record. Without a payload it changes only the position. With one from
// [AppendFork], the revision leaps, the history is dropped, and no existing lease can be renewed any more. If it
// returns an error, the map is unchanged.
func (m *Map) ApplyEpochStart(pos protocol.Position, payload []byte) error {
	if err := m.checkNext(pos); err != nil {
		return err
	}
	if len(payload) == 0 {
		m.position = pos
		return nil
	}
	d := kv.NewDecoder(string(payload))
	known := kv.Revision(d.Number())
	if err := d.End(); err != nil {
		return fmt.Errorf("apply record %s: %w", pos, err)
	}
	// The revisions up to a restore name no other state. Moving them would add the restore's leap a second time.
	known = min(max(known, m.restored), m.revision)
	f := fork{known, max(m.revision+RevisionBump, epochRevision(pos.Epoch))}
	m.position = pos
	m.revision += f.resume - known
	m.history.reset(m.revision) // the earlier revisions may have named other states
	m.leases.disableRenewals()
	m.clock.starts = nil // a renewal record may be lost, so each lease counts from the next clock record
	m.renumber(f)
	m.forks = slices.Concat(m.forks[max(0, len(m.forks)+1-maxForks):], []fork{f}) // views share the old array
	return nil
}

// epochRevision returns the lowest revision to which a map leaps in an epoch.
func epochRevision(e protocol.Epoch) kv.Revision {
	return kv.Revision(min(e, maxBumpEpoch)) * RevisionBump
}

// renumber gives new revisions to all keys that changed after the last known one.
func (m *Map) renumber(f fork) {
	var newer []kv.Entry
	m.tree.Scan(func(p *packed) bool {
		if p.mod() > f.known {
			newer = append(newer, p.unpack())
		}
		return true
	})
	for _, e := range newer {
		e.Mod, e.Create = f.translate(e.Mod), f.translate(e.Create)
		m.tree.Set(pack(&e))
	}
}

// translate returns the number that a revision from before the fork has after it.
func (f fork) translate(r kv.Revision) kv.Revision {
	if r > f.known && r < f.resume {
		return f.resume + r - f.known
	}
	return r
}

// translate returns the number that the revision of a stored answer has after all forks since.
func (s *state) translate(r kv.Revision) kv.Revision {
	for _, f := range s.forks {
		r = f.translate(r)
	}
	return r
}
