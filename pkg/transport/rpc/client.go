package rpc

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
)

// ClientOptions are what [NewClient] needs. Dial and Address are required.
type ClientOptions struct {
	Dial        func(ctx context.Context, network, address string) (net.Conn, error)
	Address     string         // host:port of the process
	Map         protocol.MapID // that [Client.Serves] asks about
	Forward     bool           // the other side may pass calls on to the primary
	Conns       int            // at most; 0: 2
	Budget      *quota.Budget  // bounds the memory of answers; nil: nothing does
	DialTimeout time.Duration  // for a connection and its upgrade; 0: 2 s
	Pool        *Pool          // has the connections that maps share; nil: this client uses only its own
	// Authorization logs each new connection in, as [access.Authorization] returns it. It may be nil.
	Authorization func() string
}

// Client carries the calls of one map to one process. It never sends a call twice. Its methods may be
// called at the same time.
type Client struct {
	*link        // its own connections
	share *share // of the pool's connections; nil: there is no pool
}

// NewClient returns a client without connections.
func NewClient(o ClientOptions) *Client {
	c := &Client{link: newLink(o)}
	if o.Pool != nil {
		c.share = o.Pool.join(o)
	}
	return c
}

// Close ends every call of this client, and the connections that no other client uses. It waits
// until nothing is left of those.
func (c *Client) Close() {
	c.close()
	if c.share != nil {
		c.share.leave()
	}
}

// do carries a call to the other side and returns its answer. ctx bounds it until it
// returns, and the handler as well. The error wraps ErrNotSent or ErrLost, and the
// context's own error where that is the reason.
func (c *Client) do(ctx context.Context, q *call) (reply, error) {
	if c.share != nil && c.context.Err() == nil {
		res, err := c.share.carry(ctx, *q, c.context.Done())
		if !errors.Is(err, errNoRoom) {
			return res, err
		}
	}
	return c.carry(ctx, q)
}

// call is what is requested of the other side.
type call struct {
	method  Method
	forward bool
	patient bool // the answer may take long
	size    int  // about the bytes of the message
	append  func(b []byte) []byte
	// left is closed when the call's client leaves the pool. It is nil on a client's own connections.
	left <-chan struct{}
}

// reply is an answer.
type reply struct {
	text   string
	memory quota.Memory // that was taken for it
}

// giveBack releases an answer and its memory.
func (l *link) giveBack(r *reply) {
	r.memory.Release()
	*r = reply{}
}

// Txn implements [kv.Service].
func (c *Client) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	return ask(ctx, c, call{method: methodTxn, size: t.Size() + 256, append: func(b []byte) []byte { return kv.AppendTxn(b, t) }}, (*kv.Decoder).Result)
}

// Lease implements [kv.Service].
func (c *Client) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	return ask(ctx, c, call{method: methodLease, size: 64, append: func(b []byte) []byte { return kv.AppendLeaseRequest(b, r) }}, (*kv.Decoder).Leases)
}

// Serves returns an error unless the other side is the primary of the map and serves, or with Forward
// knows one.
func (c *Client) Serves(ctx context.Context) error {
	q := call{method: methodServes, append: func(b []byte) []byte { return binary.AppendUvarint(b, uint64(c.options.Map)) }}
	_, err := ask(ctx, c, q, func(*kv.Decoder) struct{} { return struct{}{} })
	return err
}

// ask returns the result of a call. Its memory is not counted any more.
func ask[T any](ctx context.Context, c *Client, q call, read func(*kv.Decoder) T) (result T, err error) {
	res, err := c.ask(ctx, q)
	if err != nil {
		if full, ok := errors.AsType[*problem.Error](err); ok && errors.Is(err, ErrLost) {
			err = fmt.Errorf("%w from %s: %s", ErrLost, c.options.Address, full.Detail) // this process has no memory: the other side did not refuse the call
		}
		return result, err
	}
	defer c.giveBack(&res)
	return readAll(c, res.text, read)
}

// freeAnswer is the size of an answer to a read up to which its memory is not counted.
const freeAnswer = 4 << 10

// Range implements [kv.Service].
func (c *Client) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	q := call{method: methodRange, size: len(r.Key) + len(r.End) + 64, append: func(b []byte) []byte { return kv.AppendRange(b, r) }}
	res, err := c.hold(ctx, q)
	if err != nil {
		return nil, err
	}
	page, err := readAll(c, res.text, (*kv.Decoder).Page)
	if err != nil {
		c.giveBack(&res)
		return nil, err
	}
	if res.memory.Size() > 0 {
		held := res // so that res stays on the stack for short answers
		page.Free = func() { c.giveBack(&held) }
		// Callers keep the node and the last key for longer than the page, which has their bytes.
		page.Node = strings.Clone(page.Node)
		for _, e := range page.Entries {
			e.Key = strings.Clone(e.Key)
		}
	}
	page.ReadOn(r, c.Range)
	return page, nil
}

// hold returns an answer whose memory is counted until the caller gives it back.
func (c *Client) hold(ctx context.Context, q call) (reply, error) {
	res, err := c.ask(ctx, q)
	if size := int64(len(res.text)); err == nil && res.memory.Size() == 0 && size > freeAnswer {
		res.memory = c.options.Budget.Memory()
		err = res.memory.Acquire(ctx, size)
	}
	return res, err
}

// ask sends a call and returns its answer without the first byte. The error wraps ErrNotSent or ErrLost, or is
// the other side's, a [problem.Error].
func (c *Client) ask(ctx context.Context, q call) (reply, error) {
	q.forward = c.options.Forward
	res, err := c.do(ctx, &q)
	if err != nil {
		return res, err
	}
	if res.text != "" && res.text[0] == answerOK {
		res.text = res.text[1:]
		return res, nil
	}
	defer c.giveBack(&res)
	if res.text != "" && res.text[0] == answerError {
		refused, err := readAll(c, res.text[1:], (*kv.Decoder).Error)
		switch {
		case err != nil:
			return reply{}, err
		case refused.Code == problem.Unauthenticated:
			// The password of this connection was dropped, and the other side is about to close it. The
			// next connection may have a newer one. Without %w: the refusal is not final.
			return reply{}, c.notSent(errors.New(refused.Detail))
		}
		return reply{}, refused
	}
	return reply{}, c.garbled(errors.New("it begins with no known byte"))
}

// readAll reads the whole of an answer.
func readAll[T any](c *Client, text string, read func(*kv.Decoder) T) (result T, err error) {
	d := kv.NewDecoder(text)
	result = read(d)
	return result, c.garbled(d.End())
}

// garbled is the error of an answer that cannot be read. The call may have been carried out.
func (c *Client) garbled(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w from %s: the answer cannot be read (do all processes run the same release?): %w", ErrLost, c.options.Address, err)
}
