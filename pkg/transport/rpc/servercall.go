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

const (
	// maxSmallAnswer is the size in bytes up to which an answer is always sent without being announced.
	maxSmallAnswer = 8 << 10
	// fetchTimeout is how long a long answer is kept for the client to fetch it.
	fetchTimeout = time.Minute
)

// serverCall is a call at the server. The reader fills it in, and then hands it to a worker. See [serverConn].
type serverCall struct {
	conn      *serverConn
	number    uint64
	head      callHead
	arrivedAt time.Time // set only if the head has a timeout
	started   bool      // the call was handed to a worker; only the reader uses this field

	// The connection's mutex guards these fields until the body is complete. Then they belong to the worker.
	body         strings.Builder
	memory       quota.Memory // what body has taken from the budget
	complete     bool         // the whole body has arrived
	bodyTimer    *time.Timer  // drops the call if the next part is late; nil if the first frame had the whole body
	bodyDeadline time.Time    // for the whole body

	ctx        context.Context // ends at the caller's deadline, when the caller cancels, and with the connection
	cancel     context.CancelFunc
	endForUser func() // undoes authorize; nil unless that has succeeded
	longAnswer longBody
	fetched    chan struct{} // closed when the client requests the long answer
	fetchOnce  sync.Once
}

func newServerCall(conn *serverConn, number uint64, head callHead) *serverCall {
	s := &serverCall{
		conn:       conn,
		number:     number,
		head:       head,
		complete:   head.length == 0,
		memory:     conn.server.budget.Memory(),
		longAnswer: longBody{number: number, partType: framePart, lastType: frameLast},
		fetched:    make(chan struct{}),
	}
	if head.timeout > 0 {
		s.arrivedAt = time.Now()
	}
	return s
}

// growBody makes the body's buffer hold at least size bytes. It returns false if the budget has no memory for that. The
// buffer grows to at most four times what has arrived, so a client cannot take memory by only announcing a long body.
// The connection's mutex must be held.
func (s *serverCall) growBody(size int) bool {
	acquired := int(s.memory.Size())
	if size <= acquired {
		return true
	}
	size = min(s.head.length, max(size, 4*acquired))
	if !s.memory.TryAcquire(s.budgetContext(size), int64(size-acquired)) {
		return false
	}
	arrived := s.body.String()
	s.body.Reset()
	s.body.Grow(size)
	s.body.WriteString(arrived)
	return true
}

// budgetContext returns the context with which a body of size bytes is charged to the budget. A large body counts
// against the quota of the user that the head names. That user's rights are checked only later, by authorize.
func (s *serverCall) budgetContext(size int) context.Context {
	if size > quota.SmallRequest {
		if ctx, err := access.WithForwardedUser(s.conn.ctx, s.head.user); err == nil {
			return ctx
		}
	}
	return s.conn.ctx
}

// run executes the call and sends its answer. It does not recover from a panic: a process with a broken invariant must
// not go on serving.
func (s *serverCall) run() {
	defer s.cancel()
	buf := s.conn.server.answerBuffer()
	out, err := s.execute(append(buf, answerOK))
	if err != nil {
		out = appendErrorAnswer(buf, err)
	}
	s.sendAnswer(out)
	if s.endForUser != nil {
		s.endForUser()
	}
	s.conn.server.recycle(out)
}

// execute decodes the body, passes it to the service, and appends the result to b.
func (s *serverCall) execute(b []byte) ([]byte, error) {
	services := &s.conn.server.services
	service := services.Local
	if s.head.forward {
		service = services.Any
	}
	in := kv.NewDecoder(s.body.String())
	s.body.Reset() // Only the decoder and what it returns keep the body alive now.
	switch s.head.method {
	case methodTxn:
		return s.executeTxn(b, service, in)
	case methodRange:
		return s.executeRange(b, service, in)
	case methodWatch:
		return s.executeWatch(b, service, in)
	case methodLease:
		return s.executeLease(b, service, in)
	case methodServes:
		id := in.MapID()
		if err := in.End(); err != nil {
			return b, unreadableCallError(err)
		}
		return b, services.Serves(s.ctx, id, s.head.forward)
	default:
		return b, unreadableCallError(errors.New("its method is not known"))
	}
}

func (s *serverCall) executeTxn(b []byte, service kv.Service, in *kv.Decoder) ([]byte, error) {
	txn := in.Txn()
	if err := s.admit(in, txn.Map, txn.Writes()); err != nil {
		return b, err
	}
	if txn.Restores() {
		if err := s.requireAdmin(); err != nil {
			return b, err
		}
	}
	txn.ID = txn.ID.ChosenBy(access.ClientOf(s.ctx))
	res, err := service.Txn(s.ctx, txn)
	if err != nil {
		return b, err
	}
	return kv.AppendResult(b, res), nil
}

func (s *serverCall) executeRange(b []byte, service kv.Service, in *kv.Decoder) ([]byte, error) {
	req := in.Range()
	if err := s.admit(in, req.Map, false); err != nil {
		return b, err
	}
	if req.Source == kv.FromStage {
		if err := s.requireAdmin(); err != nil {
			return b, err
		}
	}
	res, err := service.Range(s.ctx, req)
	if err != nil {
		return b, err
	}
	b = kv.AppendPage(b, res)
	res.Close()
	return b, nil
}

func (s *serverCall) executeWatch(b []byte, service kv.Service, in *kv.Decoder) ([]byte, error) {
	req := in.Watch()
	longPoll := in.Byte() == 1
	if err := s.admit(in, req.Map, false); err != nil {
		return b, err
	}
	return appendEvents(s.ctx, b, service, req, longPoll)
}

func (s *serverCall) executeLease(b []byte, service kv.Service, in *kv.Decoder) ([]byte, error) {
	req := in.LeaseRequest()
	if err := s.admit(in, req.Map, req.Renew); err != nil {
		return b, err
	}
	res, err := service.Lease(s.ctx, req)
	if err != nil {
		return b, err
	}
	return kv.AppendLeases(b, res), nil
}

// admit returns nil if the whole body was decoded without an error, and authorize allows the call.
func (s *serverCall) admit(in *kv.Decoder, id protocol.MapID, write bool) error {
	if err := in.End(); err != nil {
		return unreadableCallError(err)
	}
	return s.authorize(id, write)
}

// authorize checks that the call's user may read or write a map, and counts the call against the user's limit. It
// replaces s.ctx by a context that has the user, and that ends if the user loses the right.
func (s *serverCall) authorize(id protocol.MapID, write bool) error {
	ctx, err := access.WithForwardedUser(s.ctx, s.head.user)
	if err != nil {
		return err
	}
	client, userCalls := access.ClientOf(ctx), &s.conn.server.userCalls
	if err := userCalls.Acquire(client); err != nil {
		return err
	}
	ctx, end, err := s.conn.server.services.Users.Enter(ctx, id, write)
	if err != nil {
		userCalls.Release(client)
		return err
	}
	s.ctx = ctx
	s.endForUser = func() {
		end()
		userCalls.Release(client)
	}
	return nil
}

// requireAdmin returns an error unless the call's user has the right admin. It must be called after authorize.
func (s *serverCall) requireAdmin() error {
	return s.conn.server.services.Users.MayOrder(s.ctx)
}

// sendAnswer sends the answer that follows the first partHeader bytes of b, and ends the call. A small answer is sent
// at once. So is one that fits into a frame, unless too many of those are queued. Any other answer is long: it is
// charged to the budget and announced, and the worker waits until the client fetches it.
func (s *serverCall) sendAnswer(b []byte) {
	conn, size := s.conn, len(b)-partHeader
	defer conn.unregister(s)
	if size <= maxSmallAnswer || (size <= maxPart && conn.out.reserve(size)) {
		s.sendShort(b)
		return
	}
	if size > MaxAnswer {
		s.sendError(fmt.Errorf("the answer has %d bytes: at most %d can be sent", size, MaxAnswer))
		return
	}
	memory := conn.server.budget.Memory()
	if !memory.TryAcquire(s.ctx, int64(cap(b))) {
		err := problem.RetryLater(problem.Overloaded,
			"the requests under way take all the memory that there is for long answers")
		if s.head.method == methodTxn {
			err.Code = problem.OutcomeUnknown // The transaction was executed, and Overloaded would deny that.
		}
		s.sendError(err)
		return
	}
	defer memory.Release()

	conn.out.add(longFrame(s.number, size))
	timeout := time.NewTimer(fetchTimeout)
	defer timeout.Stop()
	reason := ""
	select {
	case <-s.fetched:
		conn.release(s)
		if conn.out.sendBody(&s.longAnswer, b[partHeader:]) {
			return
		}
	case <-s.ctx.Done():
		conn.release(s)
	case <-timeout.C:
		conn.release(s)
		reason = "it was not read"
	}
	conn.out.add(reasonFrame(frameAbort, s.number, reason))
}

// sendShort sends an answer as one final frame. It writes the frame's header into the first partHeader bytes of b.
func (s *serverCall) sendShort(b []byte) {
	frame.AppendHeader(b[:0], frameLast, 0, len(b)-frame.HeaderSize)
	binary.LittleEndian.PutUint64(b[frame.HeaderSize:], s.number)
	s.conn.release(s)
	if s.conn.inFlight.Load() > 0 {
		s.conn.out.add(b) // The answers to other calls may share the write.
		return
	}
	s.conn.out.addLoneAnswer(b)
}

// sendError sends err in place of an answer that cannot be sent.
func (s *serverCall) sendError(err error) {
	s.sendShort(appendErrorAnswer(make([]byte, partHeader), err))
}

// appendErrorAnswer appends err as an answer. An error without a code says nothing about whether the call was executed,
// so it gets the code outcome_unknown.
func appendErrorAnswer(b []byte, err error) []byte {
	coded, ok := errors.AsType[*problem.Error](err)
	if !ok {
		coded = &problem.Error{Code: problem.OutcomeUnknown, Detail: err.Error()}
	}
	return kv.AppendError(append(b, answerError), coded)
}

// unreadableCallError returns the answer to a call whose body cannot be decoded.
func unreadableCallError(cause error) error {
	return problem.Errorf(problem.UnsupportedVersion,
		"the call cannot be read (do all processes run the same release?): %v", cause)
}
