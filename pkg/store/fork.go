package store

import (
	"encoding/binary"
	"fmt"
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// RevisionBump is added to the revision when acknowledged writes may have been lost, so that no client can have
// observed a different state at any of the new revisions.
const RevisionBump = kv.RevisionBump

// maxBumpEpoch caps the epoch in [epochRevision] to keep revisions well within 64 bits.
const maxBumpEpoch = 1 << 22

// maxForks is the number of forks that a map retains. They are needed only to translate cached responses, which expire
// within minutes.
const maxForks = 8

// fork describes a forced failover or forced registry rebuild that may have lost acknowledged writes.
//
// The lost primary may have assigned the revisions after lastSafe to other states, which clients may have observed. If
// the map simply continued, a compare-and-swap on such a revision could succeed against a value that the client never
// read. The map therefore skips the revisions between lastSafe and resume, and renumbers those it has already used to
// follow resume. Renumbering preserves their order, because lock queues are ordered by key revision. See
// "Keys and revisions" in pkg/kv/DESIGN.md.
type fork struct{ lastSafe, resume kv.Revision }

// AppendFork appends the payload of an epoch-start record for use when acknowledged writes may have been lost. lastSafe
// is the last revision guaranteed not to have diverged. Keys modified after it are renumbered, because clients may have
// seen different values at their old revisions.
func AppendFork(b []byte, lastSafe kv.Revision) []byte {
	return binary.AppendUvarint(b, uint64(lastSafe))
}

// ApplyEpochStart applies an epoch-start record. An empty payload only advances the position. A payload from
// [AppendFork] also bumps the revision, discards the history and makes all existing leases non-renewable. On error, the
// map is unchanged.
func (m *Map) ApplyEpochStart(pos protocol.Position, payload []byte) error {
	if err := m.checkNext(pos); err != nil {
		return err
	}
	if len(payload) == 0 {
		m.position = pos
		return nil
	}

	d := kv.NewDecoder(string(payload))
	lastSafe := kv.Revision(d.Uvarint())
	if err := d.End(); err != nil {
		return fmt.Errorf("apply record %s: %w", pos, err)
	}

	// Revisions up to the last restore cannot have diverged, and renumbering them would apply the restore's bump twice.
	lastSafe = min(max(lastSafe, m.restoredRev), m.revision)
	f := fork{lastSafe, max(m.revision+RevisionBump, epochRevision(pos.Epoch))}

	// Skip far ahead, so that no revision that a client saw on the lost branch is used again.
	m.position = pos
	m.revision += f.resume - lastSafe
	m.history.reset(m.revision) // earlier revisions may have identified other states
	m.leases.disableRenewals()
	m.clock.starts = nil // renewal records may be lost, so restart all leases at the next checkpoint

	m.renumber(f)
	m.forks = slices.Concat(m.forks[max(0, len(m.forks)+1-maxForks):], []fork{f}) // read views share the old array
	return nil
}

// epochRevision returns the lowest revision that a map can be bumped to in epoch e.
func epochRevision(e protocol.Epoch) kv.Revision {
	return kv.Revision(min(e, maxBumpEpoch)) * RevisionBump
}

// renumber assigns new revisions to all keys modified after f.lastSafe.
func (m *Map) renumber(f fork) {
	var diverged []*packed
	m.tree.Scan(func(p *packed) bool {
		if p.mod() > f.lastSafe {
			diverged = append(diverged, p)
		}
		return true
	})

	for _, p := range diverged {
		e := p.unpack()
		e.Mod, e.Create = f.translate(e.Mod), f.translate(e.Create)
		m.rewrite(p, &e, p.deadline())
	}
}

// translate maps a pre-fork revision to its post-fork equivalent.
func (f fork) translate(r kv.Revision) kv.Revision {
	if r > f.lastSafe && r < f.resume {
		return f.resume + r - f.lastSafe
	}
	return r
}

// translate maps the revision of a cached response through all subsequent forks.
func (s *state) translate(r kv.Revision) kv.Revision {
	for _, f := range s.forks {
		r = f.translate(r)
	}
	return r
}
