package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/understudy"
)

// deleteCommand implements delete.
type deleteCommand struct {
	key            string // with --prefix, the prefix
	mapName        string
	isPrefix       bool
	confirmation   string
	idempotencyKey IdempotencyFlag
}

func (c *deleteCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:     "delete KEY",
		Aliases: "del",
		Short:   "Delete a key, or all keys with a prefix",
		Example: `
  understudy delete jobs/ --prefix --yes jobs/`,

		MinArgs: 1,
		MapName: &c.mapName,
		Flags:   c.flags,
		Check:   c.check,
		Route:   framework.ToAny,
	}
}

func (c *deleteCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.isPrefix, "prefix", false, "atomically delete all keys that begin with KEY")
	f.StringVar(&c.confirmation, "yes", "", "repeat the `PREFIX`; if it is empty, the map name")
	c.idempotencyKey.Register(f)
}

// check validates the delete flags. A prefix deletion must be confirmed by repeating the prefix with --yes.
func (c *deleteCommand) check(line framework.CommandLine) (err error) {
	text := line.Operand()
	switch {
	case !c.isPrefix && c.confirmation != "":
		return errors.New("--yes requires --prefix: deleting a single key needs no confirmation")
	case !c.isPrefix:
		c.key, err = kv.ParseKeyText(text)
		return err
	case text != "" && c.confirmation != text:
		return fmt.Errorf("--prefix deletes all keys that begin with %[1]q: "+
			"confirm with --yes %[1]q", text)
	}

	c.key, err = parsePrefix(text)
	return err
}

func (c *deleteCommand) Run(ctx context.Context, s framework.Session) error {
	// An empty prefix is confirmed with the map name. Otherwise "$P --prefix --yes $P" would delete all keys if P were
	// unset. check runs too early for this, because the name may come from the login file.
	name := cmp.Or(c.mapName, protocol.DefaultMapName)
	if c.isPrefix && c.key == "" && c.confirmation != name {
		return framework.UsageError(fmt.Sprintf("an empty prefix deletes all keys of map %[1]s: confirm with --yes %[1]s", name))
	}

	if c.isPrefix {
		return c.deletePrefix(ctx, s)
	}
	return writeKey(ctx, s, keyWrite{
		mapName:        c.mapName,
		op:             kv.Op{Kind: kv.OpDelete, Key: c.key},
		verb:           "deleted",
		idempotencyKey: c.idempotencyKey,
	})
}

// deletePrefix deletes all keys with the prefix in a single transaction, so that a read-only key or a failure cannot
// cause a partial deletion.
func (c *deleteCommand) deletePrefix(ctx context.Context, s framework.Session) error {
	op := kv.Op{Kind: kv.OpDelete, Key: c.key, End: kv.PrefixEnd(c.key)}
	return s.WithMap(ctx, c.mapName, func(client *understudy.Client) error {
		res, err := client.Txn(ctx, kv.Txn{Then: []kv.Op{op}}, c.idempotencyKey.Option())
		if err != nil {
			return WithRetryHint(err)
		}

		prefix := kv.KeyText(op.Key)
		count := res.Op(0).Count
		if s.JSON {
			return show.JSON(s.Stdout, struct {
				Prefix   string      `json:"prefix"`
				Deleted  int         `json:"deleted"`
				Revision kv.Revision `json:"revision"`
				Replicas int         `json:"replicas"`
			}{prefix, count, res.Revision, res.Replicas})
		}

		// Only a deletion of the whole map can include the Redis layer's keys.
		note := ""
		if op.Key == "" {
			note = " (including internal ones)"
		}
		_, err = fmt.Fprintf(s.Stdout, "deleted the prefix %q at revision %s, keys: %d%s, replicas: %d\n",
			prefix, res.Revision, count, note, res.Replicas)
		return err
	})
}
