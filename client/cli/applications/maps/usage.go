package maps

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/usage"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// usageCommand implements map usage.
type usageCommand struct {
	name, prefix, delimiter string
}

func (c *usageCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "usage NAME",
		SuggestFor: "du size",
		Short:      "Show which prefixes take a map's memory",
		Long: `

It reads the whole map, and needs only permission for that. A Redis collection
counts with all its elements.`,
		Example: `
  understudy map usage wiki --prefix search:`,

		MinArgs: 1,
		Flags:   c.flags,
		Check:   c.check,
		Route:   framework.ToAny,
	}
}

func (c *usageCommand) flags(f *pflag.FlagSet) {
	f.StringVar(&c.prefix, "prefix", "", "group only the keys that begin with `TEXT`, by what follows")
	f.StringVar(&c.delimiter, "delimiter", ":", "the `TEXT` that ends a prefix")
}

func (c *usageCommand) check(line framework.CommandLine) (err error) {
	c.name = line.Operand()
	if c.delimiter == "" {
		return errors.New("--delimiter is empty: use a text such as : or /")
	}
	if c.prefix != "" {
		if c.prefix, err = kv.ParseKeyText(c.prefix); err != nil {
			return fmt.Errorf("--prefix: %w", err)
		}
	}
	return protocol.CheckName("map", c.name)
}

func (c *usageCommand) Run(ctx context.Context, s framework.Session) error {
	m, err := s.Monitors.Map(ctx, c.name)
	if err != nil {
		return err
	}

	client, err := s.OpenLibrary()
	if err != nil {
		return err
	}
	defer client.Close()
	primary, release := client.Service(m.Map)
	defer release()

	progress := show.NewProgress(s.Stderr)
	report, err := usage.Measure(ctx, usage.Options{
		Read: primary.Range, Map: m.Map, Prefix: c.prefix, Delimiter: c.delimiter,
		Progress: func(entries int) { progress.Show("reading", c.name, entries, max(entries, m.Size.Keys)) },
	})
	progress.End()
	if err != nil {
		return err
	}
	return framework.PrintResult(s, report, show.Usage)
}
