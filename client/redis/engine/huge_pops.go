package engine

import (
	"context"
	"slices"

	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/redis/resp"
)

// A blocking pop from thousands of keys exceeds an offer, and a round would read and validate them all for each job. Nearly
// all of them are empty, so it runs with only those that are not, in the command's order. At first a read finds those, and
// later the watches.

// maxNarrowedKeys limits the keys of such an attempt. Only the first that still has an element matters.
const maxNarrowedKeys = 64

func (p *Program) isHugePop() bool {
	if p.IsTransaction || p.whole != nil || p.Calls[0].Command.WithKeys == nil {
		return false
	}
	keys := p.Calls[0].Keys()
	return len(keys) > maxNarrowedKeys && len(keys) <= MaxWatchedKeys && p.encodable().Size() > offer.MaxBytes &&
		!slices.Contains(keys, executor.OverlongKey)
}

func (p *Program) narrow(keys []string) {
	p.whole = new(p.Calls[0])
	p.Program = rounds.Program{Program: p.Program.Program} // What the rounds have learned no longer holds.
	p.offer = offerState{}
	p.Calls[0] = p.whole.WithKeys(keys[:min(len(keys), maxNarrowedKeys)])
}

// widenLocked undoes [Program.narrow] after an attempt that has found nothing.
func (w *Waiter) widenLocked() {
	p := w.program
	if w.triedAt == nil {
		w.triedAt = map[string]kv.Revision{}
	}
	for _, key := range p.Calls[0].Keys() {
		w.triedAt[key] = p.Wait.Revision
	}

	p.Wait.Revision = w.revision // The attempt has not seen the other keys.
	p.Calls[0], p.whole = *p.whole, nil

	for _, watch := range w.watches {
		if w.isFilledLocked(watch) { // The attempt had no space for it, but has consumed its notification.
			watch.wake()
		}
	}
}

// isFilledLocked reports whether a key has had an element since w last tried it.
func (w *Waiter) isFilledLocked(watch *keyWatch) bool {
	return w.revision < watch.readyAt && w.triedAt[watch.key] < watch.readyAt
}

// narrowToExisting prepares the first attempt of a huge pop.
func (c *Conn) narrowToExisting(ctx context.Context, id kv.MapID, p *Program) error {
	keys := p.Calls[0].Keys()
	ops := make([]kv.Op, len(keys))
	for i, key := range keys {
		ops[i] = executor.ConditionalOp(kv.Exists(key))
	}

	res, err := c.engine.read(ctx, id, ops...)
	if resp.IsRejection(err) { // The names exceed a request, but a round can read them in parts.
		return nil
	}
	if err != nil {
		return err
	}

	var existing []string
	for i, key := range keys {
		if res.Op(i).Txn.Succeeded {
			existing = append(existing, key)
		}
	}
	if len(existing) == 0 { // It must still check its arguments, and block.
		existing = keys[:1]
	}
	p.narrow(existing)
	return nil
}

// narrow prepares a later attempt, and reports whether that has any key.
func (w *Waiter) narrow() bool {
	w.table.mu.Lock()
	defer w.table.mu.Unlock()

	var filled []string
	for _, watch := range w.watches {
		if w.isFilledLocked(watch) {
			filled = append(filled, watch.key)
		}
	}
	if len(filled) > 0 {
		w.program.narrow(filled)
	}
	return len(filled) > 0
}
