package executor

import (
	"iter"
	"slices"

	"understudy.example/pkg/redis/resp"
)

// Program is what must be atomic: a command, a script or a transaction. It may be executed any number of times, but only
// one execution may take effect.
type Program struct {
	Calls         []Call
	IsTransaction bool
	Watched       WatchSet // a transaction is aborted if one of these keys has changed
	Tracer        Tracer   // may be nil
	// NotesUndeclared asks for [Result.Undeclared]. Like Tracer, it works only in the proxy.
	NotesUndeclared bool
	Result          // of its latest execution
}

// Result is all that an execution tells its connection. It is plain data, because it may have to cross the network.
type Result struct {
	Reply       resp.Reply
	Lookups     Lookups
	Pops        bool     // the reply may be the only copy of an element
	PutBack     *PutBack // undoes a lone pop
	Wait        *Wait    // if a blocking command has found nothing
	Evictions   []Eviction
	Polls       []Poll
	Logs        []LogLine
	WritesLarge bool
	Undeclared  map[string]bool // the first keys that it has read, other than its [Program.ReadKeys]
}

// Lookups counts the keys of read-only commands by whether they existed.
type Lookups struct{ Hits, Misses int64 }

// Add counts one key.
func (l *Lookups) Add(exists bool) {
	if exists {
		l.Hits++
	} else {
		l.Misses++
	}
}

// MayWrite reports whether p has a command or script that can write, whether or not it does.
func (p *Program) MayWrite() bool {
	return slices.ContainsFunc(p.Calls, func(c Call) bool { return !c.Command.ReadOnly && c.reply == nil })
}

// IsPlainRead reports whether p neither writes nor runs a script.
func (p *Program) IsPlainRead() bool { return !p.MayWrite() && !p.HasScript() }

// HasScript reports whether p runs a script.
func (p *Program) HasScript() bool {
	return slices.ContainsFunc(p.Calls, func(c Call) bool { return c.Command.IsScript })
}

// ReadKeys iterates over the declared keys of p's scripts and read-only commands, as they are stored.
func (p *Program) ReadKeys() iter.Seq[string] {
	return p.declaredKeys(func(c *Command) bool { return c.ReadOnly || c.IsScript })
}

// MayReadUndeclared reports whether p has a script, or a read whose keys depend on its data.
func (p *Program) MayReadUndeclared() bool {
	return slices.ContainsFunc(p.Calls, func(c Call) bool {
		return c.Command.IsScript || (c.Command.ReadOnly && c.Command.ReadsUndeclared)
	})
}

// WritableKeys iterates over the declared keys that p may write, as they are stored.
func (p *Program) WritableKeys() iter.Seq[string] {
	return p.declaredKeys(func(c *Command) bool { return !c.ReadOnly })
}

func (p *Program) declaredKeys(selects func(*Command) bool) iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, c := range p.Calls {
			for _, key := range c.keys {
				if selects(c.Command) && key != OverlongKey && !yield(key) {
					return
				}
			}
		}
	}
}
