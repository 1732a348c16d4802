package rpc

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/frame"
)

// job is a call at the server. The reader fills it in; once it is started it belongs to the
// goroutine that runs it.
type job struct {
	conn    *serverConn
	number  uint64
	head    callHead
	refused bool
	started bool // the reader's

	// The connection's mutex guards these until the message is whole.
	body   strings.Builder
	memory quota.Memory // for the body
	whole  bool         // all of the message is here
	late   *time.Timer  // ends the wait for more; nil: the message came at once
	last   time.Time    // by which the message must be whole

	arrived time.Time
	context context.Context // ends at the caller's deadline, or when the caller cancels
	cancel  context.CancelFunc
	leave   func()        // ends the call for its user, once it is answered; nil: the user was not let in
	bulk    bulk          // a long answer
	fetch   sync.Once     // of wanted
	wanted  chan struct{} // closed when the client fetches the long answer
}

func (c *serverConn) newJob(number uint64, head callHead) *job {
	j := &job{conn: c, number: number, head: head, whole: head.length == 0, memory: c.server.budget.Memory(), wanted: make(chan struct{})}
	j.bulk = bulk{number: number, part: framePart, last: frameLast}
	if head.within > 0 {
		j.arrived = time.Now()
	}
	return j
}

// from returns a context for a message that is arriving, whose user may have no right to send it. That of a
// large one has the user, for its share of the memory.
func (j *job) from(size int) context.Context {
	if size > quota.SmallRequest {
		if ctx, err := access.For(j.conn.context, j.head.user); err == nil {
			return ctx
		}
	}
	return j.conn.context
}

// enter checks the rights of the call's user. The job's context then has the user, and ends with its rights.
func (j *job) enter(id protocol.MapID, write bool) error {
	ctx, err := access.For(j.context, j.head.user)
	if err != nil {
		return err
	}
	client, users := access.ClientOf(ctx), &j.conn.server.users
	if err := users.Acquire(client); err != nil {
		return err
	}
	ctx, end, err := j.conn.server.services.Users.Enter(ctx, id, write)
	if err != nil {
		users.Release(client)
		return err
	}
	j.context, j.leave = ctx, func() { end(); users.Release(client) }
	return nil
}

// admin returns an error if the right admin is needed, and the call's user lacks it.
func (j *job) admin(ctx context.Context, needed bool) error {
	if !needed {
		return nil
	}
	return j.conn.server.services.Users.MayOrder(ctx)
}

// run carries the call out and answers it. A panic ends the process, as everywhere: a
// broken invariant must not be served on.
func (j *job) run() {
	defer j.cancel()
	b := j.conn.server.buffer()
	out, err := j.serve(append(b, answerOK))
	if err != nil {
		out = refusal(b, err)
	}
	j.answer(out)
	if j.leave != nil {
		j.leave()
	}
	j.conn.server.reuse(out)
}

// serve carries the call out, and appends its result to b.
func (j *job) serve(b []byte) ([]byte, error) {
	s := j.conn.server.services
	service := s.Local
	if j.head.forward {
		service = s.Any
	}
	in := kv.NewDecoder(j.body.String())
	j.body.Reset() // the decoder has it
	var err error
	switch j.head.method {
	case methodTxn:
		t := in.Txn()
		err = j.checked(in, t.Map, t.Writes(), func(ctx context.Context) error {
			if err := j.admin(ctx, t.Restores()); err != nil {
				return err
			}
			t.ID = t.ID.ChosenBy(access.ClientOf(ctx))
			res, err := service.Txn(ctx, t)
			if err == nil {
				b = kv.AppendResult(b, res)
			}
			return err
		})
	case methodRange:
		r := in.Range()
		err = j.checked(in, r.Map, false, func(ctx context.Context) error {
			if err := j.admin(ctx, r.Source == kv.FromStage); err != nil {
				return err
			}
			res, err := service.Range(ctx, r)
			if err == nil {
				b = kv.AppendPage(b, res)
				res.Close()
			}
			return err
		})
	case methodWatch:
		w, waits := in.Watch(), in.Byte() == 1
		err = j.checked(in, w.Map, false, func(ctx context.Context) (err error) {
			b, err = appendEvents(ctx, b, service, w, waits)
			return err
		})
	case methodLease:
		r := in.LeaseRequest()
		err = j.checked(in, r.Map, r.Renew, func(ctx context.Context) error {
			res, err := service.Lease(ctx, r)
			if err == nil {
				b = kv.AppendLeases(b, res)
			}
			return err
		})
	case methodServes:
		id := in.MapID()
		if err = in.End(); err == nil {
			return b, s.Serves(j.context, id, j.head.forward)
		}
		err = malformed(err)
	default:
		err = malformed(errors.New("its method is not known"))
	}
	return b, err
}

// checked calls fn if the message was read to its end and the user may call this.
func (j *job) checked(in *kv.Decoder, id protocol.MapID, write bool, fn func(context.Context) error) error {
	if err := in.End(); err != nil {
		return malformed(err)
	}
	if err := j.enter(id, write); err != nil {
		return err
	}
	return fn(j.context)
}

func malformed(err error) error {
	return problem.Errorf(problem.UnsupportedVersion, "the call cannot be read (do all processes run the same release?): %v", err)
}

// An answer begins with one of these bytes.
const (
	answerOK    = 0 // the result follows, as package kv encodes it
	answerError = 1 // kv.AppendError follows
)

// keepAnswer is the size up to which the buffer of an answer is used again.
const keepAnswer = 2 * maxPart

// buffer returns a buffer for an answer. It has room for the head of a frame.
func (s *Server) buffer() []byte {
	if b, ok := s.answers.Get().(*[]byte); ok {
		return (*b)[:partHeader]
	}
	return make([]byte, partHeader)
}

// reuse keeps the buffer of an answer that was sent.
func (s *Server) reuse(b []byte) {
	if cap(b) <= keepAnswer {
		s.answers.Put(&b)
	}
}

// refusal appends an error as the answer.
func refusal(b []byte, err error) []byte {
	e, ok := errors.AsType[*problem.Error](err)
	if !ok {
		e = &problem.Error{Code: problem.OutcomeUnknown, Detail: err.Error()}
	}
	return kv.AppendError(append(b, answerError), e)
}

// answer sends the answer, which follows the room for a head in b. A short one is sent at once. Of a long one,
// the client is told the size: it requests the answer when it has memory for it.
func (j *job) answer(b []byte) {
	c, size := j.conn, len(b)-partHeader
	defer c.forget(j)
	if size <= maxSmall || size <= maxPart && c.out.claim(size) {
		j.final(b)
		return
	}
	if size > MaxAnswer {
		j.final(refusal(make([]byte, partHeader), fmt.Errorf("the answer has %d bytes: at most %d can be sent", size, MaxAnswer)))
		return
	}
	memory := c.server.budget.Memory()
	if !memory.TryAcquire(j.context, int64(cap(b))) {
		err := problem.RetryLater(problem.Overloaded, "the requests under way take all the memory that there is for long answers")
		if j.head.method == methodTxn {
			err.Code = problem.OutcomeUnknown // it was carried out
		}
		j.final(refusal(make([]byte, partHeader), err))
		return
	}
	defer memory.Release()
	c.out.add(longFrame(j.number, size))
	late := time.NewTimer(readerWait)
	defer late.Stop()
	why := ""
	select {
	case <-j.wanted:
		c.release(j)
		if c.out.send(&j.bulk, b[partHeader:]) {
			return
		}
	case <-j.context.Done():
		c.release(j)
	case <-late.C:
		c.release(j)
		why = "it was not read"
	}
	c.out.add(reasonFrame(frameAbort, j.number, why))
}

// final sends the answer as a single frame.
func (j *job) final(b []byte) {
	frame.AppendHeader(b[:0], frameLast, 0, len(b)-frame.HeaderSize)
	binary.LittleEndian.PutUint64(b[frame.HeaderSize:], j.number)
	j.conn.release(j)
	if j.conn.inFlight.Load() > 0 {
		j.conn.out.add(b) // other answers may share the write
		return
	}
	j.conn.out.addAnswer(b)
}
