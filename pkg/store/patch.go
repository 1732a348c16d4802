package store

import (
	"fmt"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// This file turns patches into values. Every replica does so on the state before the transaction. Only requests and records
// contain patches, so the history, watches, snapshots and backups see whole values. See "Patches" in pkg/kv/DESIGN.md.

// expand sets the value of a put from its patch. The error wraps [kv.ErrPatchMismatch].
func (s *state) expand(op *kv.Op) (err error) {
	patch := op.Patch()
	base, exists := s.get(patch.Base)
	if !exists {
		return fmt.Errorf("%w: key %s is missing", kv.ErrPatchMismatch, kv.Quote(patch.Base))
	}

	op.Value, err = patch.Apply(base.unpack().Value)
	return err
}

// expandRecord calls [state.expand] for the patched puts of a parsed record.
func (s *state) expandRecord(t *kv.Txn) (err error) {
	eachWrite(t, func(op *kv.Op) bool {
		if op.Patch() != nil {
			err = s.expand(op)
		}
		return err == nil
	})
	return err
}

// patch expands a patched put of a request. It does so even if the request was made in this process and still has the value,
// because a faulty patch in a record would stop every standby.
func (c *completer) patch(op *kv.Op) error {
	if err := c.expand(op); err != nil {
		return problem.Errorf(problem.BadRequest, "put of key %s: %v", kv.Quote(op.Key), err)
	}
	c.meter.Pace(sizeSteps(len(op.Value)))
	return nil
}
