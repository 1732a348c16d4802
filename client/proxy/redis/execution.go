package redis

import (
	"errors"
	"fmt"
	"time"

	"understudy.example/pkg/kv"
)

const (
	// maxProgramBytes limits the sum of the values that a program accesses and of its reply. The cluster limits its reads
	// and its writes to half of that each.
	maxProgramBytes = kv.MaxRead + kv.MaxTxn
	// maxUndeclaredKeys limits the keys that a script uses without receiving them in KEYS. Each costs a round trip, during
	// which the map's other programs wait.
	maxUndeclaredKeys = 1000
)

var (
	errProgramTooLarge = errors.New("the values and the reply exceed 16 MiB: nothing was applied")
	errTooManyKeys     = fmt.Errorf("the script uses over %d keys that are not in KEYS: nothing was applied", maxUndeclaredKeys)
)

// program is an atomic unit: a command, a script or a transaction. It may be executed any number of times before one
// execution commits.
type program struct {
	steps         []step
	isTransaction bool
	watched       map[string]version // the transaction is aborted if one of these keys has changed

	reply    reply // of the latest execution
	finished bool  // the reply is final, although the program has no effect
}

// step is a valid command of a program.
type step struct {
	cmd    *command
	args   []string
	keys   []string
	script *script // for EVAL and EVALSHA
	reply  reply   // if not nil, the step only returns it
}

// prepare returns the step for a data command or a script. It resolves the script now, so that a later SCRIPT FLUSH in
// the same pipeline does not affect it.
func (s *Server) prepare(cmd *command, args []string) step {
	prepared := step{cmd: cmd, args: args}
	if cmd.script != nil {
		prepared.script, prepared.reply = s.prepareScript(cmd, args)
	}
	if cmd.keys != nil && prepared.reply == nil {
		prepared.keys = cmd.keys(args)
	}
	return prepared
}

// appendKeys appends the keys that the program has declared.
func (p *program) appendKeys(keys []string) []string {
	for key := range p.watched {
		keys = append(keys, key)
	}
	for _, s := range p.steps {
		keys = append(keys, s.keys...)
	}
	return keys
}

// fail makes err the reply of the unfinished programs.
func fail(programs []*program, err error) {
	for _, p := range programs {
		if !p.finished {
			*p = program{reply: replyForError(err), finished: true}
		}
	}
}

// call is the input of a data command.
type call struct {
	args  []string // including the name
	items []*item  // one for each key in args; a repeated key has the same item
}

// execution is one execution of a program, on the items of a group.
type execution struct {
	group      *group
	bytes      int           // counts toward maxProgramBytes
	undeclared int           // counts toward maxUndeclaredKeys
	scriptTime time.Duration // counts toward scriptTimeout
	// err is set once the program has exceeded a limit, or a key could not be read. Unlike an error reply, it undoes the
	// whole program, and a script cannot catch it.
	err error
}

// run executes p and returns its reply, which is meaningless if e.err is set.
func (e *execution) run(p *program) reply {
	for key, watched := range p.watched {
		it := e.item(key)
		if it.stored != watched || it.writes > 0 {
			return nullArray{}
		}
	}

	replies := make([]reply, len(p.steps))
	for i, s := range p.steps {
		switch {
		case e.err != nil:
			return nil
		case s.reply != nil:
			replies[i] = s.reply
		case s.script != nil:
			replies[i] = e.runScript(s)
		default:
			replies[i] = e.runCommand(s.cmd, s.args, s.keys)
			e.charge(replyBytes(replies[i]))
		}
	}

	if p.isTransaction {
		return replies
	}
	return replies[0]
}

// runCommand executes a data command.
func (e *execution) runCommand(cmd *command, args, keys []string) reply {
	c := &call{args: args, items: make([]*item, len(keys))}
	for i, key := range keys {
		c.items[i] = e.item(key)
	}
	return cmd.run(c)
}

// item returns the item of a key, which must have been loaded, and records the access.
func (e *execution) item(key string) *item {
	g := e.group
	it := g.items[key]
	if it.user != e {
		g.accesses = append(g.accesses, itemAccess{item: it, before: *it})
		it.user = e
		e.charge(kv.EntryCost + len(key) + len(it.value))
	}
	return it
}

func (e *execution) loadUndeclared(key string) {
	e.undeclared++
	if e.undeclared > maxUndeclaredKeys {
		e.abort(errTooManyKeys)
		return
	}
	e.abort(e.group.loadItem(key))
}

func (e *execution) charge(bytes int) {
	e.bytes += bytes
	if e.bytes > maxProgramBytes {
		e.abort(errProgramTooLarge)
	}
}

// abort records the first error. err may be nil.
func (e *execution) abort(err error) {
	if e.err == nil {
		e.err = err
	}
}
