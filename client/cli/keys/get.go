package keys

import (
	"cmp"
	"context"
	"errors"
	"math"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/understudy"
)

// getCommand implements get.
type getCommand struct {
	key      string
	mapName  string
	revision revisionFlag
	raw      bool
}

func (c *getCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:     "get KEY",
		Short:   "Print the value of a key",
		MinArgs: 1,
		MapName: &c.mapName,
		Flags:   c.flags,
		Check:   c.check,
		Route:   framework.ToAny,
	}
}

func (c *getCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.raw, "raw", false, "print exactly the stored bytes, without a newline")
	c.revision.register(f)
}

func (c *getCommand) check(line framework.CommandLine) (err error) {
	if c.raw && line.Changed["output"] {
		return errors.New("--raw prints only the value: remove -o")
	}

	c.key, err = kv.ParseKeyText(line.Operand())
	return err
}

// MaxGetAttempts limits how often get starts over, because a Redis value was replaced and compacted while it was read.
const MaxGetAttempts = 3

func (c *getCommand) Run(ctx context.Context, s framework.Session) error {
	return s.WithMap(ctx, c.mapName, func(client *understudy.Client) error {
		for attempt := 1; ; attempt++ {
			err := c.readAndPrint(collection.WithRawAccess(ctx), s, client)
			if problem.CodeOf(err) != problem.Compacted || c.revision != 0 || attempt == MaxGetAttempts {
				return err
			}
		}
	})
}

// readAndPrint prints a whole string, or the first elements of a Redis collection. It prints nothing if a read fails.
func (c *getCommand) readAndPrint(ctx context.Context, s framework.Session, client *understudy.Client) error {
	e, err := client.Get(ctx, c.key, c.revision.option())
	if err != nil {
		return err
	}

	stored := string(e.Value)
	if c.raw && !isLargeString(e.Key, stored) {
		_, err = s.Stdout.Write(e.Value)
		return err
	}

	revision := cmp.Or(kv.Revision(c.revision), client.Revision())
	reader, err := collection.NewReader(e.Key, stored, revision, pageGetter(ctx, client))
	if err != nil {
		return err
	}
	if !reader.IsString() {
		return printCollection(s, e, reader)
	}

	whole, err := reader.Text(math.MaxInt)
	if err != nil {
		return err
	}
	e.Value = []byte(whole.Text)

	if c.raw {
		_, err = s.Stdout.Write(e.Value)
		return err
	}
	return printValue(s, e, nil)
}

// isLargeString reports whether the stored value is only the root of a string, whose bytes are in pages.
func isLargeString(key, stored string) bool {
	value, err := collection.Decode(key, stored)
	return err == nil && value.Collection != nil && value.Type() == collection.TypeString
}

func printCollection(s framework.Session, root understudy.Entry, reader *collection.Reader) error {
	preview, err := reader.Preview()
	if err != nil {
		return err
	}

	if s.JSON {
		return show.CollectionJSON(s.Stdout, root.Key, root.Revision, preview)
	}
	return show.Collection(s.Stdout, preview)
}

func pageGetter(ctx context.Context, client *understudy.Client) collection.Getter {
	return func(key string, at kv.Revision) (string, error) {
		revision := revisionFlag(at)
		page, err := client.Get(ctx, key, revision.option())
		if errors.Is(err, understudy.ErrNotFound) {
			return "", nil
		}
		return string(page.Value), err
	}
}
