package cli

import (
	"context"
	"net/http"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// mapCreateCommand implements map create.
type mapCreateCommand struct {
	name        string
	ifNotExists bool
}

func (c *mapCreateCommand) spec() spec {
	return spec{
		use:        "create NAME",
		suggestFor: "add",
		short:      "Create a map",
		minArgs:    1,
		flags:      c.flags,
		check:      c.check,
	}
}

func (c *mapCreateCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.ifNotExists, "if-not-exists", false, "succeed without a change if the map exists")
}

func (c *mapCreateCommand) check(line commandLine) error {
	c.name = line.operand()
	return protocol.CheckName("map", c.name)
}

func (c *mapCreateCommand) run(ctx context.Context, s session) error {
	if c.ifNotExists {
		err := sendRequest(ctx, s, http.MethodGet, itemPath(wire.PathMaps, c.name), nil, func(m wire.MapResponse) string {
			return "map " + m.Name + " already exists"
		})
		if problem.CodeOf(err) != problem.NoSuchMap {
			return err
		}
	}

	req := wire.MapRequest{Name: c.name}
	return sendRequest(ctx, s, http.MethodPost, wire.PathMaps, req, func(created wire.MapResponse) string {
		text := "created map " + created.Name + " on " + strings.Join(created.Members, ", ") +
			", with " + created.Primary + " as primary"
		if !created.Serving {
			text += "; not serving yet: see understudy map list"
		}
		return text
	})
}
