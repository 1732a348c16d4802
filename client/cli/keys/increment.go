package keys

import (
	"context"
	"errors"
	"strconv"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/understudy"
)

// incrementCommand implements increment.
type incrementCommand struct {
	key            string
	mapName        string
	delta          int64
	ttl            time.Duration
	idempotencyKey IdempotencyFlag
}

func (c *incrementCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "increment KEY",
		SuggestFor: "incr decr decrement",
		Short:      "Add to a counter, and print the sum",
		Long: `

A counter is a signed 64-bit decimal integer, and a missing key counts as 0.`,
		Example: `
  understudy increment stock/42 --by -3`,

		MinArgs: 1,
		MapName: &c.mapName,
		Flags:   c.flags,
		Check:   c.check,
		Route:   framework.ToAny,
	}
}

func (c *incrementCommand) flags(f *pflag.FlagSet) {
	c.delta = 1
	f.Func("by", "add `N`, which may be negative (default 1)", c.setDelta)
	f.Var((*ttlValue)(&c.ttl), "ttl", "if the key is new, delete it after this `TIME`")
	c.idempotencyKey.Register(f)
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

func (c *incrementCommand) check(line framework.CommandLine) (err error) {
	c.key, err = kv.ParseKeyText(line.Operand())
	return err
}

func (c *incrementCommand) Run(ctx context.Context, s framework.Session) error {
	if err := collection.CheckWritable(c.key); err != nil {
		return err
	}

	op := understudy.Increment(c.key, c.delta)
	op.TTL = c.ttl

	return s.WithMap(ctx, c.mapName, func(client *understudy.Client) error {
		res, err := client.Txn(ctx, kv.Txn{Then: []kv.Op{op}}, c.idempotencyKey.Option())
		if err != nil {
			return WithRetryHint(err)
		}

		sum := strconv.AppendInt(nil, res.Op(0).Number, 10)
		return printEntry(s, understudy.Entry{Key: op.Key, Value: sum, Revision: res.Revision})
	})
}
