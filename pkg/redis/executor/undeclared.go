package executor

import (
	"strings"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/resp"
)

// undeclaredBatch is how many keys [Call.ReadUndeclared] reads together. As many roots of 16 KiB fit in one response.
const undeclaredBatch = 256

// ReadUndeclared lets a data command read keys whose names depend on its data. For each i below count, it calls visit
// with the item of the key name(i) in the call's database, unless that is missing. visit must not modify or keep the item.
//
// Each batch of keys is read as by a command of a script, so the commit validates them, they count toward the same limits,
// and they can make the program wide.
func (c *Call) ReadUndeclared(count int, name func(i int) string, visit func(i int, it *Item)) {
	for first := 0; first < count; first += undeclaredBatch {
		var keys []string
		var indexes []int
		for i := first; i < min(first+undeclaredBatch, count); i++ {
			next := name(i)
			c.execution.spendOrRaise(keySteps + len(next)/copiedBytesPerStep)
			if c.database.CheckName(next) == nil { // No key can have an invalid name.
				keys = append(keys, c.database.KeyPrefix()+next)
				indexes = append(indexes, i)
			}
		}

		c.readNested(keys, func(i int, it *Item) { visit(indexes[i], it) })
	}
}

// readNested runs a read-only command inside c, which visits those of the keys that exist.
func (c *Call) readNested(keys []string, visit func(i int, it *Item)) {
	run := func(nested *Call) resp.Reply {
		for i, it := range nested.Items {
			if it.Exists {
				visit(i, it)
			}
		}
		return nil
	}

	x := c.execution
	rejection := x.runCommand(&Call{Command: &Command{Run: run, ReadOnly: true}, database: c.database, keys: keys})
	x.call = c

	x.raiseIfAborted()
	if rejection != nil {
		Raise(rejection)
	}
}

// maxNotedKeys limits [Result.Undeclared].
const maxNotedKeys = 1024

// noteUndeclared adds a key that has been read to [Result.Undeclared], if it belongs there.
func (x *Execution) noteUndeclared(key string) {
	p := x.program
	if !p.NotesUndeclared {
		return
	}

	if x.declared == nil {
		x.declared = map[string]bool{OverlongKey: true}
		for declared := range p.ReadKeys() {
			x.declared[declared] = true
		}
		p.Undeclared = map[string]bool{}
	}
	if !x.declared[key] && len(p.Undeclared) < maxNotedKeys {
		p.Undeclared[strings.Clone(key)] = true // It may be a part of a script's large string.
	}
}

// View opens the collection of an item, which must have one, for reading only.
func (c *Call) View(it *Item) *collection.Collection { return c.open(it.Key, it.Collection()) }
