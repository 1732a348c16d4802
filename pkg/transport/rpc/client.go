package rpc

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
)

// maxUnbudgetedAnswer is the size in bytes up to which the answer to a read is not charged to the memory budget.
const maxUnbudgetedAnswer = 4 << 10

// ClientOptions configure a [Client]. Dial and Address are required.
type ClientOptions struct {
	Dial        func(ctx context.Context, network, address string) (net.Conn, error)
	Address     string         // host:port of the server
	Map         protocol.MapID // the map that [Client.Serves] asks about
	Forward     bool           // lets the server forward calls to the primary
	Conns       int            // the most connections that take new calls; 0 means 2
	Budget      *quota.Budget  // bounds the memory of answers; nil means no bound
	DialTimeout time.Duration  // bounds a dial together with its upgrade; 0 means 2 s
	Pool        *Pool          // has the connections that maps share; nil means that the client shares none
	// Authorization returns the credentials for each new connection, as [access.Authorization] makes them. It may be
	// nil.
	Authorization func() string
}

// Client sends the calls of one map to one process. It never sends a call twice. Its methods may be called
// concurrently.
//
// The context of a call also bounds its handler at the server. An error is either the server's answer, which is a
// [problem.Error], or a failure of the transport: see [ErrNotSent] and [ErrLost].
type Client struct {
	*connSet             // the private connections
	member   *poolMember // nil if there is no pool

	// refusedSince is since when the server has refused each call of Serves; nil if it has not refused the last one.
	refusedSince atomic.Pointer[time.Time]
}

// callSpec describes a call that is to be sent.
type callSpec struct {
	method     Method
	forward    bool
	longPoll   bool // the server may hold the call, so a late answer is no sign of trouble
	size       int  // estimated bytes of the body
	appendBody func(b []byte) []byte
	// clientClosed is closed when the client of a call on a pool's connection is closed. It is nil on a private
	// connection.
	clientClosed <-chan struct{}
}

// answer is the encoded answer to a call.
type answer struct {
	text   string
	memory quota.Memory // what the answer has taken from the budget
}

// release empties the answer, and returns its memory to the budget. It may be called more than once.
func (a *answer) release() {
	a.memory.Release()
	*a = answer{}
}

// NewClient returns a client. It does not connect before the first call.
func NewClient(o ClientOptions) *Client {
	c := &Client{connSet: newConnSet(o)}
	if o.Pool != nil {
		c.member = o.Pool.join(o)
	}
	return c
}

// Close ends every call of this client. It closes the connections that no other client uses, and waits for their
// goroutines.
func (c *Client) Close() {
	c.close()
	if c.member != nil {
		c.member.leave()
	}
}

// Txn implements [kv.Service].
func (c *Client) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	spec := callSpec{
		method:     methodTxn,
		size:       t.Size() + 256,
		appendBody: func(b []byte) []byte { return kv.AppendTxn(b, t) },
	}
	return callAndDecode(ctx, c, spec, (*kv.Decoder).Result)
}

// Lease implements [kv.Service].
func (c *Client) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	spec := callSpec{
		method:     methodLease,
		size:       64,
		appendBody: func(b []byte) []byte { return kv.AppendLeaseRequest(b, r) },
	}
	return callAndDecode(ctx, c, spec, (*kv.Decoder).Leases)
}

// Serves returns nil if the server is the primary of the map, and serves. With [ClientOptions.Forward] it returns nil
// if the server can forward calls to such a primary.
func (c *Client) Serves(ctx context.Context) error {
	spec := callSpec{
		method:     methodServes,
		appendBody: func(b []byte) []byte { return binary.AppendUvarint(b, uint64(c.options.Map)) },
	}
	_, err := callAndDecode(ctx, c, spec, func(*kv.Decoder) struct{} { return struct{}{} })
	c.noteServes(err)
	return err
}

// noteServes takes the result of [Client.Serves]. A server that keeps refusing may not be the process that is meant.
func (c *Client) noteServes(err error) {
	if problem.CodeOf(err) == "" { // The server serves, or has not answered.
		c.refusedSince.Store(nil)
		return
	}
	c.refusedSince.CompareAndSwap(nil, new(time.Now()))
	if since := c.refusedSince.Load(); since == nil || time.Since(*since) < recheckInterval {
		return
	}
	if c.member != nil {
		c.member.set.recheckAddress()
	} else {
		c.recheckAddress()
	}
}

// Range implements [kv.Service]. A large page stays charged to the budget until the caller closes it or reads on.
func (c *Client) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	spec := callSpec{
		method:     methodRange,
		size:       len(r.Key) + len(r.End) + 64,
		appendBody: func(b []byte) []byte { return kv.AppendRange(b, r) },
	}
	ans, err := c.callBudgeted(ctx, spec)
	if err != nil {
		return nil, err
	}
	page, err := decodeAll(c, ans.text, (*kv.Decoder).Page)
	if err != nil {
		ans.release()
		return nil, err
	}
	if ans.memory.Size() > 0 {
		escaping := ans // The copy keeps ans on the stack for short answers.
		page.Free = escaping.release
		// Callers keep the node's name and keys for longer than the page. As substrings they would pin the whole
		// answer, after its memory has been returned to the budget.
		page.Node = strings.Clone(page.Node)
		for _, e := range page.Entries {
			e.Key = strings.Clone(e.Key)
		}
	}
	page.ReadOn(r, c.Range)
	return page, nil
}

// callAndDecode makes a call and returns its decoded result, which is not charged to the budget.
func callAndDecode[T any](ctx context.Context, c *Client, spec callSpec, decode func(*kv.Decoder) T) (T, error) {
	ans, err := c.call(ctx, spec)
	if err != nil {
		if noMemory, ok := errors.AsType[*problem.Error](err); ok && errors.Is(err, ErrLost) {
			// This process has no memory for the answer. The budget's error must not stay wrapped: it would look like
			// a refusal by the server, which has executed the call.
			err = fmt.Errorf("%w from %s: %s", ErrLost, c.options.Address, noMemory.Detail)
		}
		var zero T
		return zero, err
	}
	defer ans.release()
	return decodeAll(c, ans.text, decode)
}

// callBudgeted is call for an answer that the caller keeps for a while. It also charges the budget for an answer that
// came without being fetched, unless that is small.
func (c *Client) callBudgeted(ctx context.Context, spec callSpec) (answer, error) {
	ans, err := c.call(ctx, spec)
	size := int64(len(ans.text))
	if err == nil && ans.memory.Size() == 0 && size > maxUnbudgetedAnswer {
		ans.memory = c.options.Budget.Memory()
		err = ans.memory.Acquire(ctx, size)
	}
	return ans, err
}

// call makes a call and returns its encoded result, which the caller must release. An error in the server's answer is
// returned as a [problem.Error].
func (c *Client) call(ctx context.Context, spec callSpec) (answer, error) {
	spec.forward = c.options.Forward
	ans, err := c.send(ctx, &spec)
	if err != nil {
		return ans, err
	}
	if ans.text != "" && ans.text[0] == answerOK {
		ans.text = ans.text[1:]
		return ans, nil
	}
	defer ans.release()
	if ans.text == "" || ans.text[0] != answerError {
		return answer{}, c.unreadableError(errors.New("it begins with no known byte"))
	}
	refusal, err := decodeAll(c, ans.text[1:], (*kv.Decoder).Error)
	if err != nil {
		return answer{}, err
	}
	if refusal.Code == problem.Unauthenticated {
		// The password of this connection was dropped, and the server is about to close the connection. The next one
		// may log in with a newer password. So the refusal is not final, and is not wrapped.
		return answer{}, c.notSentError(errors.New(refusal.Detail))
	}
	return answer{}, refusal
}

// send makes a call on the pool's connections if they have capacity for it, and otherwise on the private ones.
func (c *Client) send(ctx context.Context, spec *callSpec) (answer, error) {
	if c.member != nil && c.ctx.Err() == nil {
		ans, err := c.member.roundTrip(ctx, *spec, c.ctx.Done())
		if !errors.Is(err, errPoolFull) {
			return ans, err
		}
	}
	return c.roundTrip(ctx, spec)
}

// decodeAll decodes text, and returns an error unless decode has consumed all of it.
func decodeAll[T any](c *Client, text string, decode func(*kv.Decoder) T) (T, error) {
	d := kv.NewDecoder(text)
	result := decode(d)
	if err := d.End(); err != nil {
		return result, c.unreadableError(err)
	}
	return result, nil
}

// unreadableError returns the error for an answer that cannot be decoded. The call may have been executed.
func (c *Client) unreadableError(cause error) error {
	return fmt.Errorf("%w from %s: the answer cannot be read (do all processes run the same release?): %w",
		ErrLost, c.options.Address, cause)
}
