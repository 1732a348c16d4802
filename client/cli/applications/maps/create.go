package maps

import (
	"context"
	"net/http"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// createCommand implements map create.
type createCommand struct {
	name        string
	limit       int64
	ifNotExists bool
}

func (c *createCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "create NAME",
		SuggestFor: "add",
		Short:      "Create a map",
		MinArgs:    1,
		Flags:      c.flags,
		Check:      c.check,
	}
}

func (c *createCommand) flags(f *pflag.FlagSet) {
	limitFlag(f, &c.limit)
	f.BoolVar(&c.ifNotExists, "if-not-exists", false, "succeed without a change if the map exists")
}

func (c *createCommand) check(line framework.CommandLine) error {
	c.name = line.Operand()
	return protocol.CheckName("map", c.name)
}

func (c *createCommand) Run(ctx context.Context, s framework.Session) error {
	if c.ifNotExists {
		path := framework.ItemPath(wire.PathMaps, c.name)
		err := framework.SendRequest(ctx, s, http.MethodGet, path, nil, func(m wire.MapResponse) string {
			return "map " + m.Name + " already exists"
		})
		if problem.CodeOf(err) != problem.NoSuchMap {
			return err
		}
	}

	req := wire.MapRequest{Name: c.name, Limit: c.limit}
	return framework.SendRequest(ctx, s, http.MethodPost, wire.PathMaps, req, func(created wire.MapResponse) string {
		text := "created map " + created.Name + " on " + strings.Join(created.Members, ", ") +
			", with " + created.Primary + " as primary"
		if created.Limit > 0 {
			text += ", and a limit of " + protocol.FormatSize(created.Limit)
		}
		if !created.Serving {
			text += "; not serving yet: see understudy map list"
		}
		return withWarning(text, created)
	})
}
