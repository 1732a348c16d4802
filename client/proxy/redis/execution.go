package redis

import (
	"errors"
	"fmt"
	"maps"
	"slices"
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
	// watched is shared with the connection. A transaction is aborted if one of these keys has changed, and any other
	// program marks those that were created.
	watched map[string]version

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
	if p.isTransaction {
		keys = slices.AppendSeq(keys, maps.Keys(p.watched))
	}
	for _, s := range p.steps {
		keys = append(keys, s.keys...)
	}
	return keys
}

// watchesMissing reports whether key is watched, and has been missing as far as the connection knows.
func (p *program) watchesMissing(key string) bool {
	watched, ok := p.watched[key]
	return ok && watched == version{}
}

// noteCreatedKeys marks the watched, missing keys that the program found or created. EXEC cannot detect that such a key
// was deleted again, but must not commit if the client has seen it. If the creation then fails to commit, EXEC aborts
// needlessly, which is safe.
func (p *program) noteCreatedKeys(accesses []itemAccess) {
	for _, a := range accesses {
		if p.watchesMissing(a.item.key) && a.item.differsFrom(version{}) {
			p.watched[a.item.key] = versionChanged
		}
	}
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
	if p.isTransaction {
		for key, watched := range p.watched {
			if e.item(key).differsFrom(watched) {
				return nullArray{}
			}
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
