package cli

import (
	"context"
	"errors"

	"github.com/spf13/pflag"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/understudy"
)

// getCommand implements get.
type getCommand struct {
	key      string
	mapName  string
	revision revisionFlag
	raw      bool
}

func (c *getCommand) spec() spec {
	return spec{
		use:     "get KEY",
		short:   "Print the value of a key",
		minArgs: 1,
		mapName: &c.mapName,
		flags:   c.flags,
		check:   c.check,
		route:   toAny,
	}
}

func (c *getCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.raw, "raw", false, "print exactly the stored bytes, without a newline")
	c.revision.register(f)
}

func (c *getCommand) check(line commandLine) (err error) {
	if c.raw && line.changed["output"] {
		return errors.New("--raw prints only the value: remove -o")
	}

	c.key, err = kv.ParseKeyText(line.operand())
	return err
}

// run prints the value and a newline or, with --raw, exactly the stored bytes.
func (c *getCommand) run(ctx context.Context, s session) error {
	return s.withMap(ctx, c.mapName, func(client *understudy.Client) error {
		e, err := client.Get(ctx, c.key, c.revision.option())
		if err != nil {
			return err
		}

		if c.raw {
			_, err = s.Stdout.Write(e.Value)
			return err
		}
		return printEntry(s, e)
	})
}
