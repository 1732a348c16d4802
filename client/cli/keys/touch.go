package keys

import (
	"context"
	"errors"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/understudy"
)

// touchCommand implements touch.
type touchCommand struct {
	key            string
	mapName        string
	ttl            time.Duration
	idempotencyKey IdempotencyFlag
}

func (c *touchCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "touch KEY --ttl TIME",
		SuggestFor: "expire",
		Short:      "Set the TTL of a key, and print its value",
		MinArgs:    1,
		MapName:    &c.mapName,
		Flags:      c.flags,
		Check:      c.check,
		Route:      framework.ToAny,
	}
}

func (c *touchCommand) flags(f *pflag.FlagSet) {
	f.Var((*ttlValue)(&c.ttl), "ttl", "delete the key after this `TIME`: 60, 30m, 7d")
	c.idempotencyKey.Register(f)
}

func (c *touchCommand) check(line framework.CommandLine) (err error) {
	if c.ttl == 0 {
		return errors.New("the new TTL is missing: add, for example, --ttl 30m")
	}

	c.key, err = kv.ParseKeyText(line.Operand())
	return err
}

func (c *touchCommand) Run(ctx context.Context, s framework.Session) error {
	if err := collection.CheckWritable(c.key); err != nil {
		return err
	}

	return s.WithMap(ctx, c.mapName, func(client *understudy.Client) error {
		e, err := client.Touch(collection.WithRawAccess(ctx), c.key, c.ttl, c.idempotencyKey.Option())
		if err != nil {
			return WithRetryHint(err)
		}
		return printEntry(s, e)
	})
}
