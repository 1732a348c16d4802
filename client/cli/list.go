package cli

import (
	"context"
	"errors"
	"fmt"
	"iter"

	"github.com/spf13/pflag"

	"understudy.example/client/internal/show"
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

func (c *listCommand) spec() spec {
	return spec{
		use:        "list [PREFIX]",
		suggestFor: "ls",
		short:      "List keys by prefix; -o table or json adds their values",
		maxArgs:    1,
		mapName:    &c.mapName,
		flags:      c.flags,
		check:      c.check,
		route:      toAny,
	}
}

func (c *listCommand) flags(f *pflag.FlagSet) {
	f.StringVar(&c.delimiter, "delimiter", "", "group keys into folders that end in `TEXT`, such as /")
	f.IntVar(&c.limit, "limit", 0, "list at most `N` keys")
	c.revision.register(f)
}

func (c *listCommand) check(line commandLine) (err error) {
	switch {
	case line.changed["limit"] && c.limit < 1:
		return fmt.Errorf("--limit %d is not positive: omit it to list all keys", c.limit)
	case line.changed["delimiter"] && c.delimiter == "":
		return errors.New("--delimiter is empty: use a separator such as /")
	case c.delimiter != "" && c.revision != 0:
		return errors.New("--delimiter lists only the current keys: remove --revision")
	}

	c.prefix, err = parsePrefix(line.operand())
	return err
}

// run streams the keys with the prefix, so that a large map need not fit in memory.
func (c *listCommand) run(ctx context.Context, s session) error {
	return s.withMap(ctx, c.mapName, func(client *understudy.Client) error {
		out := show.NewList(s.Stdout, s.json)
		if s.format == "table" {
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
		return out.End()
	})
}

// entries returns the entries that list prints. With --delimiter, each page is read at its own revision.
func (c *listCommand) entries(ctx context.Context, client *understudy.Client) iter.Seq2[understudy.Entry, error] {
	if c.delimiter == "" {
		return client.Scan(ctx, c.prefix, c.revision.option())
	}

	return func(yield func(understudy.Entry, error) bool) {
		for after := ""; ; {
			entries, next, err := client.List(ctx, c.prefix, after, 0, understudy.Delimiter(c.delimiter))
			if err != nil {
				yield(understudy.Entry{}, err)
				return
			}

			for _, e := range entries {
				if !yield(e, nil) {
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
