package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/understudy"
)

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
