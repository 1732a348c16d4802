package kv

import (
	"encoding/binary"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// RevisionBump is the unit in which revisions jump after a forced takeover or a restore. In epoch e, the map then continues
// at e × Leap or above, so no revision names two states.
const RevisionBump Revision = 1 << 40

// MaxRestored is the highest revision above which a restore can go on. It leaves two million epochs for later leaps.
const MaxRestored = RevisionBump << 21

// EpochAbove returns the first epoch in which all revisions of a restore are above r.
func EpochAbove(r Revision) protocol.Epoch { return protocol.Epoch(r/RevisionBump) + 1 }

// Step is a step of a restore.
type Step uint8

// The steps, in their order. A restore collects keys in the map's stage, which clients do not see.
const (
	StepBegin   Step = iota + 1 // makes an empty stage, and discards the stage of an unfinished restore
	StepAdd                     // adds keys to the stage
	StepSwap                    // exchanges the keys of the map and of the stage
	StepAbort                   // discards the stage, unless it was swapped
	StepRelease                 // discards the stage, also if it has the former keys of the map
)

// Restore is one step of a restore: the content of an [OpRestore]. Only users with the right admin may send it.
// Section 6 of DESIGN.md describes the steps.
type Restore struct {
	Step Step
	ID   uint64 // random, and the same in all steps

	Revision Revision // StepBegin: the revision of the backup
	// Replace allows StepBegin and StepSwap in a map with keys. After the swap, the stage has those keys.
	Replace bool
	Entries []BackupEntry // StepAdd: in the order of their keys, after those of earlier steps
}

// BackupEntry is an entry of a backup.
type BackupEntry struct {
	Entry
	TTL time.Duration // the full time of its lease
}

// Check returns a [problem.Error] unless a map at revision at can have the entry.
func (s *BackupEntry) Check(at Revision) error {
	put := Op{Kind: OpPut, Key: s.Key, Value: s.Value, Lease: s.Lease, TTL: s.TTL}
	switch {
	case s.Version == 0 || s.Create == 0 || s.Create > s.Mod || s.Mod > at:
		return problem.Errorf(problem.BadRequest,
			"key %s has invalid version %d or revisions %s and %s for a map at revision %s",
			Quote(s.Key), s.Version, s.Create, s.Mod, at)
	case (s.Lease == 0) != (s.TTL == 0):
		return problem.Errorf(problem.BadRequest, "key %s must have both a lease and a TTL, or neither", Quote(s.Key))
	}
	return put.check(1)
}

// Op returns the operation for the step.
func (r *Restore) Op() Op {
	b := binary.AppendUvarint([]byte{byte(r.Step), bit(r.Replace, 1)}, r.ID)
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(r.Revision)), uint64(len(r.Entries)))
	for i := range r.Entries {
		b = AppendBackupEntry(b, &r.Entries[i])
	}
	return Op{Kind: OpRestore, Value: string(b)}
}

// ParseRestore reads the value of an [OpRestore]. The error is a [problem.Error].
func ParseRestore(value string) (*Restore, error) {
	d := NewDecoder(value)
	r := &Restore{
		Step:     Step(d.Byte()),
		Replace:  d.Byte() == 1,
		ID:       d.Number(),
		Revision: Revision(d.Number()),
		Entries:  listOf(d, item{minSize: minEntrySize}, d.BackupEntry),
	}
	if r.Step < StepBegin || r.Step > StepRelease || r.ID == 0 {
		d.fail("step %d, restore ID %d", r.Step, r.ID)
	}
	if err := d.End(); err != nil {
		return nil, problem.Errorf(problem.BadRequest, "invalid restore step: %v", err)
	}
	return r, nil
}

// Details is what backups and restores need to know of a page besides its entries.
type Details struct {
	TTLs  []time.Duration // for each entry the full time of its lease, or 0 if it has none
	Stage Stage           // set if the source is [FromStage]
}

// Stage describes the stage of a map: the place where a restore collects keys before they replace those of the map.
type Stage struct {
	ID       uint64   // the id of the restore, or 0 if there is no stage
	Revision Revision // no key in the stage has a higher revision
	Swapped  bool     // the swap is done, and the stage has the former keys of the map
}
