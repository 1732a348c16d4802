package store

import (
	"encoding/binary"
	"fmt"
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// Leap is added to the revision after acknowledged writes may have been lost. So no
// client can have seen any of the new revisions with another state.
const Leap = kv.Leap

// leapEpochs is the highest epoch that counts for a revision: later ones would exceed 64 bits.
const leapEpochs = 1 << 22

// maxForks bounds the forks that a map knows, the newest ones. Answers from before are long forgotten.
const maxForks = 8

// fork tells where acknowledged writes may have been lost: revisions between known and leap may have named other
// states. Those after known continue after leap, in the same order: a queue of waiting clients, for one, is in the
// order in which its keys were created.
type fork struct{ known, leap kv.Revision }

// AppendFork returns the payload of an epoch-start record after acknowledged writes may
// have been lost. known is the last revision that is certainly unchanged. Keys that
// changed after it get new revisions, because clients may have seen other values under
// the old ones.
func AppendFork(b []byte, known kv.Revision) []byte { return binary.AppendUvarint(b, uint64(known)) }

// ApplyEpochStart applies an epoch-start record. Without a payload it changes only the
// position.
func (m *Map) ApplyEpochStart(pos protocol.Position, payload []byte) error {
	if err := m.follows(pos); err != nil {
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
	// The revisions of a restore name no other state. To move them would double the leap of the restore.
	known = min(max(known, m.restored), m.revision)
	f := fork{known, max(m.revision+Leap, epochRevision(pos.Epoch))}
	m.position = pos
	m.revision += f.leap - known
	m.past.reset(m.revision) // the earlier revisions may have named other states
	m.leases.finish()
	m.renew(f)
	m.forked = append(m.forked[max(0, len(m.forked)+1-maxForks):], f)
	m.forked = slices.Clip(m.forked) // views share it
	return nil
}

// epochRevision returns the lowest revision to which a map leaps in an epoch.
func epochRevision(e protocol.Epoch) kv.Revision { return kv.Revision(min(e, leapEpochs)) * Leap }

// renew gives new revisions to all keys that changed after the last known one.
func (m *Map) renew(f fork) {
	var newer []kv.Entry
	m.tree.Scan(func(p *packed) bool {
		if p.mod() > f.known {
			newer = append(newer, p.unpack())
		}
		return true
	})
	for _, e := range newer {
		e.Mod, e.Create = f.present(e.Mod), f.present(e.Create)
		m.tree.Set(pack(&e))
	}
}

// present returns the revision that a revision has after the fork.
func (f fork) present(of kv.Revision) kv.Revision {
	if of > f.known && of < f.leap {
		return f.leap + of - f.known
	}
	return of
}

// presentOf returns the revision to give for a stored answer.
func (s *state) presentOf(of kv.Revision) kv.Revision {
	for _, f := range s.forked {
		of = f.present(of)
	}
	return of
}
