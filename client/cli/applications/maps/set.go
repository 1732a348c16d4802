package maps

import (
	"context"
	"errors"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/flags"
	"understudy.example/pkg/transport/wire"
)

// setCommand implements map set.
type setCommand struct {
	name  string
	limit int64
}

func (c *setCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "set NAME",
		SuggestFor: "limit",
		Short:      "Limit a map's size",
		Long: `

At its limit, a map rejects writes that add data, and the other maps are still
served. The limit must be at least the map's size without its caches.`,
		Example: `
  understudy map set wiki --limit 20MiB`,

		MinArgs: 1,
		Flags:   func(f *pflag.FlagSet) { limitFlag(f, &c.limit) },
		Check:   c.check,
	}
}

// limitFlag adds --limit, which sets limit to 0 for none.
func limitFlag(f *pflag.FlagSet, limit *int64) {
	f.Func("limit", "reject writes above this `SIZE`, such as 256MiB, or none", func(text string) (err error) {
		if text == "none" {
			*limit = 0
			return nil
		}

		if *limit, err = flags.ParseSize(text); err == nil && *limit < protocol.MinLimit {
			return errors.New("use at least 1MiB, or none")
		}
		return err
	})
}

func (c *setCommand) check(line framework.CommandLine) error {
	c.name = line.Operand()
	if !line.Changed["limit"] {
		return errors.New("there is nothing to set: add --limit SIZE, or --limit none")
	}
	return protocol.CheckName("map", c.name)
}

func (c *setCommand) Run(ctx context.Context, s framework.Session) error {
	path := framework.ItemPath(wire.PathMaps, c.name)
	req := wire.LimitRequest{Limit: &c.limit}
	return framework.SendRequest(ctx, s, http.MethodPatch, path, req, func(m wire.MapResponse) string {
		text := m.Name + " uses " + protocol.FormatSize(m.Bytes)
		if m.Limit > 0 {
			text += " of " + protocol.FormatSize(m.Limit)
		} else {
			text += ", and has no limit"
		}
		if m.Unconfirmed != "" {
			text += "; " + m.Unconfirmed + " has not confirmed that yet"
		}
		return withWarning(text, m)
	})
}

func withWarning(text string, m wire.MapResponse) string {
	if m.Warning != "" {
		return text + "\nwarning: " + m.Warning
	}
	return text
}
