package main

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"time"
	"unicode/utf8"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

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

// confirmDelete requires -yes for a deletion by prefix.
func confirmDelete(in *invocation) error {
	text := in.prefixText
	// An empty prefix is not confirmed by an empty -yes: a variable that a script did not set gives both.
	name := cmp.Or(in.mapName, protocol.DefaultMapName)
	switch {
	case !in.byPrefix && in.yes != "":
		return errors.New("-yes belongs to -delete -prefix: one key is deleted without it")
	case !in.byPrefix:
	case in.operand != "":
		return errors.New("-delete takes a key or -prefix: leave one of them out")
	case text == "" && in.yes != name:
		return fmt.Errorf("-delete with an empty -prefix deletes all keys of map %[1]s: confirm that with -yes %[1]s", name)
	case text != "" && in.yes != text:
		return fmt.Errorf("-delete -prefix deletes all keys that begin with %[1]q: repeat the prefix with -yes %[1]q", text)
	}
	return nil
}

func (a action) delete(ctx context.Context) error {
	if a.in.byPrefix {
		return a.deletePrefix(ctx)
	}
	return a.write(ctx, "deleted", kv.Op{Kind: kv.OpDelete, Key: a.in.operand})
}

// deletePrefix deletes the keys in one transaction. In several, a read-only key or a failure would
// leave a part of them.
func (a action) deletePrefix(ctx context.Context) error {
	return a.withMap(ctx, func(c *understudy.Client) error {
		op := kv.Op{Kind: kv.OpDelete, Key: a.in.prefix, End: kv.PrefixEnd(a.in.prefix)}
		res, err := c.Txn(ctx, kv.Txn{Then: []kv.Op{op}}, a.key())
		if err != nil {
			return a.withHint(err)
		}
		prefix, count := kv.KeyText(op.Key), res.Op(0).Count
		if a.in.json {
			return show.JSON(a.Stdout, struct {
				Prefix   string      `json:"prefix"`
				Deleted  int         `json:"deleted"`
				Revision kv.Revision `json:"revision"`
				Copies   int         `json:"copies"`
			}{prefix, count, res.Revision, res.Copies})
		}
		_, err = fmt.Fprintf(a.Stdout, "deleted the prefix %q at revision %s, keys: %d, copies: %d\n", prefix, res.Revision, count, res.Copies)
		return err
	})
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

// key returns the option for -idempotency-key.
func (a action) key() understudy.Option {
	if a.in.key == "" {
		return understudy.Option{}
	}
	return understudy.IdempotencyKey(a.in.key)
}

// withHint adds how to repeat a write whose outcome is unknown.
func (a action) withHint(err error) error {
	if key := understudy.RetryKey(err); key != "" {
		return fmt.Errorf("%w: to find out, repeat the command with -idempotency-key %s", err, key)
	}
	return err
}

// list prints the keys with the prefix as they arrive.
func (a action) list(ctx context.Context) error {
	return a.withMap(ctx, func(c *understudy.Client) error {
		out := show.NewList(a.Stdout, a.in.json)
		for e, err := range c.Scan(ctx, a.in.prefix, understudy.At(kv.Revision(a.in.revision))) {
			if err == nil {
				err = out.Add(e.Key, string(e.Value))
			}
			if err != nil {
				return out.Broken(err)
			}
		}
		return out.End()
	})
}

// watch prints all keys, and then every change, until it is interrupted. The timeout applies
// only to the first answer.
func (a action) watch(ctx context.Context) error {
	o := a.library()
	o.Log = a.warnings() // without it, an outage would look like a map without changes
	c, err := understudy.Open(o)
	if err != nil {
		return err
	}
	defer c.Close()
	waiting, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	alarm := time.AfterFunc(a.in.timeout, func() {
		stop(problem.Errorf(problem.NoPrimary, "no answer within %s: see client -status", a.in.timeout))
	})
	defer alarm.Stop()
	ended := func(err error) error {
		if errors.Is(err, context.Canceled) {
			err = context.Cause(waiting)
		}
		return untilInterrupted(ctx, err)
	}
	if a.in.mapName != "" {
		if c, err = c.Map(waiting, a.in.mapName); err != nil {
			return ended(err)
		}
	}
	begun := false
	for event, err := range c.Watch(waiting, a.in.prefix) {
		if err != nil {
			return ended(err)
		}
		alarm.Stop()
		if event.Reset && begun {
			fmt.Fprintln(a.Stderr, "client: the list of keys was interrupted and starts again")
		}
		begun = true
		if err := a.showEvent(event); err != nil {
			return err
		}
	}
	return nil
}

func (a action) showEvent(e understudy.Event) error {
	at := ""
	if e.Revision > 0 {
		at = e.Revision.String()
	}
	if a.in.json {
		return show.Line(a.Stdout, watched{e.Snapshot, e.Reset, e.Complete, at, keyChanges(e)})
	}
	for _, c := range e.Changes {
		did, when := "set", at
		switch {
		case e.Snapshot:
			did, when = "is", c.Revision.String()
		case c.Deleted:
			did = "deleted"
		}
		if err := show.ChangeLine(a.Stdout, when, did, c.Key, c.Value); err != nil {
			return err
		}
	}
	return nil
}

// watched is an event of -watch as JSON.
type watched struct {
	Snapshot bool             `json:"snapshot,omitempty"`
	Reset    bool             `json:"reset,omitempty"`
	Complete bool             `json:"complete,omitempty"`
	Revision string           `json:"revision,omitempty"`
	Changes  []wire.KeyChange `json:"changes"`
}

func keyChanges(e understudy.Event) []wire.KeyChange {
	out := make([]wire.KeyChange, 0, len(e.Changes))
	for _, c := range e.Changes {
		k := wire.KeyChange{Key: kv.KeyText(c.Key), Deleted: c.Deleted}
		switch {
		case c.Deleted:
		case utf8.Valid(c.Value):
			k.Value = new(string(c.Value))
		default:
			k.Base64 = new(base64.StdEncoding.EncodeToString(c.Value))
		}
		out = append(out, k)
	}
	return out
}
