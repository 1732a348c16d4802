package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/understudy"
)

// listCommand implements list.
type listCommand struct {
	prefix    string
	mapName   string
	revision  revisionFlag
	delimiter string
	limit     int // 0 means no limit
}

func (c *listCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "list [PREFIX]",
		SuggestFor: "ls",
		Short:      "List keys by prefix; -o table or json adds their values",
		MaxArgs:    1,
		MapName:    &c.mapName,
		Flags:      c.flags,
		Check:      c.check,
		Route:      framework.ToAny,
	}
}

func (c *listCommand) flags(f *pflag.FlagSet) {
	f.StringVar(&c.delimiter, "delimiter", "", "group keys into folders that end in `TEXT`, such as /")
	f.IntVar(&c.limit, "limit", 0, "list at most `N` keys")
	c.revision.register(f)
}

func (c *listCommand) check(line framework.CommandLine) (err error) {
	switch {
	case line.Changed["limit"] && c.limit < 1:
		return fmt.Errorf("--limit %d is not positive: omit it to list all keys", c.limit)
	case line.Changed["delimiter"] && c.delimiter == "":
		return errors.New("--delimiter is empty: use a separator such as /")
	case c.delimiter != "" && c.revision != 0:
		return errors.New("--delimiter lists only the current keys: remove --revision")
	}

	c.prefix, err = parsePrefix(line.Operand())
	return err
}

// Run streams the keys with the prefix, so that a large map need not fit in memory.
func (c *listCommand) Run(ctx context.Context, s framework.Session) error {
	return s.WithMap(ctx, c.mapName, func(client *understudy.Client) error {
		out := show.NewList(s.Stdout, s.JSON)
		if s.Format == "table" {
			out = show.NewTableList(s.Stdout)
		}

		count := 0
		for e, err := range c.entries(ctx, client) {
			count++
			if c.limit > 0 && count > c.limit {
				break
			}

			if e.IsPrefix {
				err = out.AddPrefix(e.Key)
			} else if err == nil {
				err = out.Add(e.Key, string(e.Value))
			}
			if err != nil {
				return out.Abort(err)
			}
		}
		if err := out.End(); err != nil {
			return err
		}

		if count == 0 {
			s.SuggestMap(ctx, c.mapName)
		}
		return nil
	})
}

// entries returns the entries that list prints. With --delimiter, each page is read at its own revision.
func (c *listCommand) entries(ctx context.Context, client *understudy.Client) iter.Seq2[understudy.Entry, error] {
	if c.delimiter == "" {
		return scanVisible(ctx, client, c.prefix, c.revision)
	}

	return func(yield func(understudy.Entry, error) bool) {
		for after := ""; ; {
			start := understudy.From(redisformat.SkipInternal(max(c.prefix, after)))
			entries, next, err := client.List(ctx, c.prefix, after, 0, understudy.Delimiter(c.delimiter), start)
			if err != nil {
				yield(understudy.Entry{}, err)
				return
			}

			for _, e := range entries {
				visible, err := isVisible(ctx, client, e)
				if err != nil {
					yield(understudy.Entry{}, err)
					return
				}
				if visible && !yield(e, nil) {
					return
				}
			}
			if next == "" {
				return
			}
			after = next
		}
	}
}

// isVisible reports whether e is, or contains, a key that is not internal to the Redis layer.
func isVisible(ctx context.Context, client *understudy.Client, e understudy.Entry) (bool, error) {
	if !redisformat.IsInternal(e.Key) {
		return true, nil
	}

	if e.IsPrefix {
		for _, err := range scanVisible(ctx, client, e.Key, 0) {
			return err == nil, err
		}
	}
	return false, nil
}

// scanVisible is like [understudy.Client.Scan], but omits the internal keys of the Redis layer. They may be most of the
// map, so it restarts behind each range of them, at the same revision.
func scanVisible(
	ctx context.Context, client *understudy.Client, prefix string, revision revisionFlag,
) iter.Seq2[understudy.Entry, error] {
	return func(yield func(understudy.Entry, error) bool) {
		for position, more := prefix, true; more; {
			more = false
			start := understudy.From(redisformat.SkipInternal(position))

			for e, err := range client.Scan(ctx, prefix, revision.option(), start) {
				revision = cmp.Or(revision, revisionFlag(client.Revision()))
				if redisformat.IsInternal(e.Key) {
					position, more = e.Key, true
					break
				}
				if !yield(e, err) {
					return
				}
			}
		}
	}
}
