package kv

import (
	"encoding/binary"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Leap is the distance between the revisions at which two epochs can begin after a forced takeover
// or a restore.
const Leap Revision = 1 << 40

// MaxRestored is the highest revision of a backup. It leaves two million epochs for later leaps.
const MaxRestored = Leap << 21

// EpochAbove returns the first epoch in which a restore goes on above a revision.
func EpochAbove(r Revision) protocol.Epoch { return protocol.Epoch(r/Leap) + 1 }

// Step is a step of a restore.
type Step uint8

// The steps, in their order. A restore collects keys in the map's stage, which clients do not see.
const (
	StepBegin   Step = iota + 1 // makes an empty stage. That of an unfinished restore is discarded
	StepAdd                     // adds keys to the stage
	StepSwap                    // exchanges the keys of the map and of the stage
	StepAbort                   // discards the stage, unless it was swapped
	StepRelease                 // discards the stage, also if it has the former keys of the map
)

// Restore is what an [OpRestore] does. Only users with the right admin may send it.
type Restore struct {
	Step Step
	ID   uint64 // random, and the same in all steps

	Revision Revision // StepBegin: of the backup
	// Replace allows StepBegin and StepSwap in a map with keys. The stage has those after the swap.
	Replace bool
	Entries []Saved // StepAdd: in the order of their keys, after those of earlier steps
}

// Saved is an entry of a backup.
type Saved struct {
	Entry
	TTL time.Duration // the full time of its lease
}

// Check returns a [problem.Error] unless a map at the revision can have the entry.
func (s *Saved) Check(at Revision) error {
	put := Op{Kind: OpPut, Key: s.Key, Value: s.Value, Lease: s.Lease, TTL: s.TTL}
	switch {
	case s.Version == 0 || s.Create == 0 || s.Create > s.Mod || s.Mod > at:
		return problem.Errorf(problem.BadRequest, "key %s cannot have version %d and the revisions %s and %s in a map at revision %s", Quote(s.Key), s.Version, s.Create, s.Mod, at)
	case (s.Lease == 0) != (s.TTL == 0):
		return problem.Errorf(problem.BadRequest, "key %s needs both a lease and its time, or neither", Quote(s.Key))
	}
	return put.check(1)
}

// Op returns the operation for the step.
func (r *Restore) Op() Op {
	b := binary.AppendUvarint([]byte{byte(r.Step), bit(r.Replace, 1)}, r.ID)
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(r.Revision)), uint64(len(r.Entries)))
	for i := range r.Entries {
		b = AppendSaved(b, &r.Entries[i])
	}
	return Op{Kind: OpRestore, Value: string(b)}
}

// ParseRestore reads the value of an [OpRestore]. The error is a [problem.Error].
func ParseRestore(value string) (*Restore, error) {
	d := NewDecoder(value)
	r := &Restore{Step: Step(d.Byte()), Replace: d.Byte() == 1, ID: d.Number(), Revision: Revision(d.Number()), Entries: listOf(d, entryLeast, d.Saved)}
	if r.Step < StepBegin || r.Step > StepRelease || r.ID == 0 {
		d.fail("step %d of restore %d", r.Step, r.ID)
	}
	if err := d.End(); err != nil {
		return nil, problem.Errorf(problem.BadRequest, "the step of a restore is not valid: %v", err)
	}
	return r, nil
}

// Details is what backups and restores need to know of a page besides its entries.
type Details struct {
	TTLs  []time.Duration // for each entry the full time of its lease; 0: it has none
	Stage Stage           // of [FromStage]
}

// Stage describes the stage of a map.
type Stage struct {
	ID       uint64   // of the restore; 0: there is no stage
	Revision Revision // no key in it has a higher one
	Swapped  bool     // it has the former keys of the map
}
