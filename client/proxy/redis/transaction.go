package redis

import "understudy.example/pkg/kv"

// transaction is a connection's state between WATCH or MULTI and EXEC.
type transaction struct {
	isOpen   bool     // MULTI has been received
	isDoomed bool     // a command could not be queued or a key not watched, so EXEC must fail
	database database // of the next queued command, and of the connection if the transaction is executed
	steps    []step
	watched  map[string]version
	bytes    int // memory of steps and watched
}

const replyQueued = status("QUEUED")

var errTransactionTooLarge = failuref(codeLimit, "transaction larger than 8 MiB")

// growTransaction accounts for more memory of the transaction, unless that would exceed the limit.
func (c *conn) growTransaction(bytes int) (ok bool) {
	if c.tx.bytes+bytes > maxCommandBytes {
		return false
	}
	c.tx.bytes += bytes
	return true
}

// enqueue adds the current command to the open transaction.
func (c *conn) enqueue(s step) {
	bytes := c.commandBytes + stepBytes
	if s.script != nil { // The cache may evict it in the meantime.
		bytes += s.script.size
	}

	if !c.growTransaction(bytes) {
		c.reject(errTransactionTooLarge)
		return
	}
	c.tx.steps = append(c.tx.steps, s)
	c.respond(replyQueued)
}

// stepBytes is the memory of a [step], excluding its arguments.
const stepBytes = 96

func (c *conn) multi([]string) {
	if c.tx.isOpen {
		c.respond(errorf("MULTI calls can not be nested"))
		return
	}
	c.tx.isOpen = true
	c.tx.database = c.database
	c.respond(replyOK)
}

func (c *conn) exec(args []string) {
	if len(args) > 1 { // Unlike other commands, a rejected EXEC ends the transaction.
		c.tx = transaction{}
		c.respond(errorReply("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command"))
		return
	}

	tx := c.tx
	if !tx.isOpen {
		c.respond(errorf("EXEC without MULTI"))
		return
	}

	c.tx = transaction{}
	if tx.isDoomed {
		c.respond(errorReply("EXECABORT Transaction discarded because of previous errors."))
		return
	}

	p := &program{cmd: c.cmd, steps: tx.steps, isTransaction: true, watched: tx.watched}
	c.batch = append(c.batch, p)

	// A queued SELECT takes effect unless a watched key has changed. An outage must not leave the client in another
	// database than it would be in on Redis.
	if tx.database != c.database {
		c.executeBatch()
		if _, isAborted := p.reply.(nullArray); !isAborted {
			c.database = tx.database
		}
	}
}

func (c *conn) discard([]string) {
	if !c.tx.isOpen {
		c.respond(errorf("DISCARD without MULTI"))
		return
	}
	c.tx = transaction{}
	c.respond(replyOK)
}

func (c *conn) watch(args []string) {
	if c.tx.isOpen {
		c.respond(errorf("WATCH inside MULTI is not allowed"))
		return
	}

	c.executeBatch()
	r := c.query(func(id kv.MapID) (reply, error) { return c.watchKeys(id, args[1:]) })
	if r != replyOK { // A pipelined EXEC must not commit without its condition.
		c.tx.isDoomed = true
	}
	c.respond(r)
}

// watchKeys records the current versions of the named keys, which EXEC compares.
func (c *conn) watchKeys(id kv.MapID, names []string) (reply, error) {
	keys, rejection := c.database.keysOf(names)
	if rejection != nil {
		return rejection, nil
	}

	reads := appendReads(nil, keys, false)
	res, err := c.server.read(c.ctx, id, reads)
	if err != nil {
		return nil, err
	}
	if !c.growTransaction(c.commandBytes) {
		return nil, errTransactionTooLarge
	}

	if c.tx.watched == nil {
		c.tx.watched = map[string]version{}
	}
	for i, r := range reads {
		if _, isWatched := c.tx.watched[r.key]; !isWatched {
			c.tx.watched[r.key] = r.parse(res.Op(i)).version
		}
	}
	return replyOK, nil
}

func (c *conn) unwatch([]string) {
	if c.tx.isOpen { // As in Redis, it is queued, and so has no effect.
		c.enqueue(step{cmd: c.cmd, reply: replyOK})
		return
	}
	c.tx = transaction{}
	c.respond(replyOK)
}
