package rpc

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/frame"
)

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
