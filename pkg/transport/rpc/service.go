package rpc

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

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
