package cli

import (
	"context"
	"errors"
	"strconv"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/collection"
	"understudy.example/pkg/understudy"
)

// incrementCommand implements increment.
type incrementCommand struct {
	key            string
	mapName        string
	delta          int64
	ttl            time.Duration
	idempotencyKey idempotencyFlag
}

func (c *incrementCommand) spec() spec {
	return spec{
		use:        "increment KEY",
		suggestFor: "incr decr decrement",
		short:      "Add to a counter, and print the sum",
		long: `

A counter is a signed 64-bit decimal integer, and a missing key counts as 0.`,
		example: `
  understudy increment stock/42 --by -3`,

		minArgs: 1,
		mapName: &c.mapName,
		flags:   c.flags,
		check:   c.check,
		route:   toAny,
	}
}

func (c *incrementCommand) flags(f *pflag.FlagSet) {
	c.delta = 1
	f.Func("by", "add `N`, which may be negative (default 1)", c.setDelta)
	f.Var((*ttlValue)(&c.ttl), "ttl", "if the key is new, delete it after this `TIME`")
	c.idempotencyKey.register(f)
}

// setDelta parses --by. Unlike an integer flag, it does not read 010 as octal.
func (c *incrementCommand) setDelta(text string) error {
	delta, ok := kv.ParseInteger(text)
	if !ok {
		return errors.New("must be a 64-bit integer such as 1 or -5")
	}
	c.delta = delta
	return nil
}

func (c *incrementCommand) check(line commandLine) (err error) {
	c.key, err = kv.ParseKeyText(line.operand())
	return err
}

func (c *incrementCommand) run(ctx context.Context, s session) error {
	if err := collection.CheckWritable(c.key); err != nil {
		return err
	}

	op := understudy.Increment(c.key, c.delta)
	op.TTL = c.ttl

	return s.withMap(ctx, c.mapName, func(client *understudy.Client) error {
		res, err := client.Txn(ctx, kv.Txn{Then: []kv.Op{op}}, c.idempotencyKey.option())
		if err != nil {
			return withRetryHint(err)
		}

		sum := strconv.AppendInt(nil, res.Op(0).Number, 10)
		return printEntry(s, understudy.Entry{Key: op.Key, Value: sum, Revision: res.Revision})
	})
}
