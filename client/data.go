package main

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"unicode/utf8"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// withMap calls fn with a client of the map. Its requests wait for a primary for the timeout at
// most.
func (a action) withMap(ctx context.Context, fn func(*understudy.Client) error) error {
	o := a.library()
	o.Hold = a.in.timeout
	c, err := understudy.Open(o)
	if err != nil {
		return err
	}
	defer c.Close()
	if a.in.mapName != "" {
		c, err = c.Map(ctx, a.in.mapName)
	}
	if err == nil {
		err = fn(c)
	}
	if errors.Is(err, understudy.ErrNoMonitor) {
		return fmt.Errorf("%w: is one running? start one with go run ./deploy/local, or name another with -monitor", err)
	}
	return err
}

// key returns the option for -idempotency-key.
func (a action) key() understudy.Option {
	if a.in.key == "" {
		return understudy.Option{}
	}
	return understudy.IdempotencyKey(a.in.key)
}

func checkUpdate(in *invocation) error {
	if in.file == "" {
		return missing("a file of key=value lines: write -update -file FILE")
	}
	return nil
}

// update sets the keys of a file. It reads the whole file before it sends anything.
func (a action) update(ctx context.Context) error {
	t, err := readUpdate(a.in.file, a.Stdin)
	if err != nil {
		return fmt.Errorf("%w (nothing was sent)", err)
	}
	return a.withMap(ctx, func(c *understudy.Client) error {
		res, err := c.Txn(ctx, t, a.key())
		if err != nil {
			return a.withHint(err)
		}
		state, err := c.State(ctx, understudy.Session(res.Revision))
		if err != nil {
			return fmt.Errorf("the keys were set, but the map could not be read afterwards: %w", err)
		}
		return show.JSON(a.Stdout, readable(state))
	})
}

// withHint adds how to repeat a write whose outcome is unknown.
func (a action) withHint(err error) error {
	if key := understudy.RetryKey(err); key != "" {
		return fmt.Errorf("%w: to find out, repeat the command with -idempotency-key %s", err, key)
	}
	return err
}

// readable returns the map for the JSON output.
func readable(state map[string]string) map[string]any {
	out := make(map[string]any, len(state))
	for key, value := range state {
		out[kv.KeyText(key)] = show.Value(value)
	}
	return out
}

// checkKey replaces the operand by the key's bytes, unless -prefix stands for the key.
func checkKey(in *invocation) (err error) {
	if !in.byPrefix {
		in.operand, err = kv.ParseKeyText(in.operand)
	}
	return err
}

// get prints the value's exact bytes and a newline.
func (a action) get(ctx context.Context) error {
	return a.withMap(ctx, func(c *understudy.Client) error {
		e, err := c.Get(ctx, a.in.operand, understudy.At(kv.Revision(a.in.revision)))
		if err != nil {
			return err
		}
		if !a.in.json {
			_, err = a.Stdout.Write(append(e.Value, '\n'))
			return err
		}
		it := wire.Item{Key: kv.KeyText(e.Key), ETag: `"` + e.Revision.String() + `"`}
		if utf8.Valid(e.Value) {
			it.Value = new(string(e.Value))
		} else {
			it.Base64 = new(base64.StdEncoding.EncodeToString(e.Value))
		}
		return show.JSON(a.Stdout, it)
	})
}

func checkPair(in *invocation) error {
	_, _, err := splitPair(in.operand)
	return err
}

func (a action) put(ctx context.Context) error {
	key, value, err := splitPair(a.in.operand)
	if err != nil {
		return err
	}
	return a.write(ctx, "set", kv.Op{Kind: kv.OpPut, Key: key, Value: value, TTL: a.in.ttl})
}

func (a action) delete(ctx context.Context) error {
	if a.in.byPrefix {
		return a.deletePrefix(ctx)
	}
	return a.write(ctx, "deleted", kv.Op{Kind: kv.OpDelete, Key: a.in.operand})
}

// write runs one operation, and prints its revision and the number of copies.
func (a action) write(ctx context.Context, did string, op kv.Op) error {
	return a.withMap(ctx, func(c *understudy.Client) error {
		res, err := c.Txn(ctx, kv.Txn{Then: []kv.Op{op}}, a.key())
		switch {
		case err != nil:
			return a.withHint(err)
		case op.Kind == kv.OpDelete && res.Op(0).Count == 0:
			return problem.Errorf(problem.NotFound, "there is no key %s", kv.Quote(op.Key))
		case a.in.json:
			return show.JSON(a.Stdout, struct {
				Key      string      `json:"key"`
				Revision kv.Revision `json:"revision"`
				Copies   int         `json:"copies"`
			}{kv.KeyText(op.Key), res.Revision, res.Copies})
		}
		_, err = fmt.Fprintf(a.Stdout, "%s %q at revision %s, copies: %d\n", did, op.Key, res.Revision, res.Copies)
		return err
	})
}
