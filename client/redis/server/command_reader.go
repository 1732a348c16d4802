package server

import (
	"bufio"
	"errors"
	"io"
	"os"

	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/httpx"
)

const (
	// maxLoginBytes limits a command before the client has logged in.
	maxLoginBytes = 4 << 10
	// freeInputBytes is how much memory a connection's commands may use beyond their charge, so that small commands and
	// arguments never wait.
	freeInputBytes = 16 << 10
	// bulkInputBytes is the memory from which a connection's commands count as bulk, unless it is for a single value.
	bulkInputBytes = 256 << 10
)

var errStalledInput = resp.Failuref(resp.CodeLimit,
	"a large command or transaction stalled while others waited for its memory").Routine()

// commandReader parses a connection's [input] into commands, and charges their memory to its budget. Before it waits
// for input or for memory, it lets the pipeline execute the commands read so far.
type commandReader struct {
	parser   resp.CommandReader // reads through [commandReader.Read]
	in       *input
	out      *output
	budget   *commandBudget
	watchdog *watchdog
	status   *statusPublisher

	session    *session
	pipeline   *pipeline
	tx         *transaction
	subscriber *subscriber
}

func newCommandReader(c *conn) *commandReader {
	r := &commandReader{
		in:         c.in,
		out:        c.out,
		budget:     c.pipeline.budget,
		watchdog:   c.pipeline.watchdog,
		status:     c.status,
		session:    c.session,
		pipeline:   c.pipeline,
		tx:         c.tx,
		subscriber: c.subscriber,
	}
	r.parser = resp.CommandReader{In: bufio.NewReaderSize(r, resp.ReadBufferBytes), Reserve: r.reserve}
	return r
}

// next returns the next command. The caller must handle it, and then call [commandReader.finishCommand].
func (r *commandReader) next() (resp.Command, error) { return r.parser.Read() }

// finishCommand ends the accounting for the command that [commandReader.next] returned.
func (r *commandReader) finishCommand() {
	r.budget.current = resp.Size{}

	// The next command must not keep others from overdrawing, or count as bulk because of this one.
	if r.budget.charge.overdraws || r.budget.isBulk() {
		r.pipeline.flush()
	}
}

// Read implements [io.Reader] for the parser. Before it waits for input, it replies to the commands read so far, because
// the client may be waiting for that.
func (r *commandReader) Read(p []byte) (int, error) {
	r.subscriber.startDraining()
	r.subscriber.forgetRevision()
	for {
		r.pipeline.extendOrSubmit(len(p))
		if r.in.isAbandoned.Load() {
			return 0, io.EOF
		}
		r.status.publish()
		r.pipeline.sendReplies()

		patience, hasOffers := r.pipeline.patience()
		if !hasOffers {
			return r.readIdle(p)
		}
		if n, err := r.in.readUnlessWoken(p, patience); n > 0 || !errors.Is(err, os.ErrDeadlineExceeded) {
			return n, err
		}
	}
}

// readIdle reads input while no command is in flight.
func (r *commandReader) readIdle(p []byte) (int, error) {
	r.status.entry.awaitsInput.Store(true)
	n, err := r.awaitInput(p)
	if !r.status.entry.awaitsInput.Swap(false) { // It was closed for being idle, so a command could get no reply.
		return 0, io.EOF
	}
	return n, err
}

func (r *commandReader) awaitInput(p []byte) (int, error) {
	if r.budget.charge == (commandCharge{}) {
		return r.in.read(p, 0)
	}

	// A connection may be idle for any time, unless it holds memory that others are waiting for.
	for {
		n, err := r.in.read(p, httpx.BodyTimeout)
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			return n, err
		}
		if r.budget.memory.hasWaiters() {
			return 0, errStalledInput
		}
	}
}

// reserve accounts for more memory of the command being read. It waits while there is none.
func (r *commandReader) reserve(size resp.Size) error {
	needed := r.budget.current.Plus(size)
	if needed.Total() > maxLoginBytes && !r.session.loggedIn {
		return resp.Failuref(resp.CodeLimit, "command larger than 4 KiB before AUTH").Routine()
	}

	// The transaction's other arguments do not count yet, or a full one would have no room for EXEC.
	if err := needed.Plus(resp.Size{Large: r.budget.transaction.Large}).Check(r.budget.limit); err != nil {
		return err
	}

	claim := r.budget.add(size, r.tx.isOpen)
	if claim == nil || !r.session.loggedIn || r.budget.memory.tryGrow(claim) {
		return nil
	}

	// Complete commands need not wait, and releasing their memory may be enough.
	r.pipeline.flush()
	r.out.send()
	if r.budget.isCovered() {
		return nil
	}

	claim.total = int64(r.budget.total)
	return r.watchdog.observe(func() error { return r.budget.memory.grow(r.session.ctx, claim) })
}
