package cli

import (
	"context"
	"fmt"
	"net/http"
	"net/url"

	"github.com/spf13/pflag"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// mapDeleteCommand implements map delete.
type mapDeleteCommand struct {
	name           string
	confirmation   string
	confirmStopped bool
}

func (c *mapDeleteCommand) spec() spec {
	return spec{
		use:        "delete NAME",
		suggestFor: "drop remove",
		short:      "Delete a map and all its data",
		minArgs:    1,
		flags:      c.flags,
		check:      c.check,
	}
}

func (c *mapDeleteCommand) flags(f *pflag.FlagSet) {
	f.StringVar(&c.confirmation, "yes", "", "repeat the `NAME`")
	confirmStoppedFlag(f, &c.confirmStopped)
}

func (c *mapDeleteCommand) check(line commandLine) error {
	c.name = line.operand()

	if err := protocol.CheckName("map", c.name); err != nil {
		return err
	}
	if c.confirmation != c.name {
		return fmt.Errorf("this deletes all data in map %s: confirm with --yes %s", c.name, c.name)
	}
	return nil
}

func (c *mapDeleteCommand) run(ctx context.Context, s session) error {
	query := url.Values{"yes": {c.name}}
	if c.confirmStopped {
		query.Set("confirm_stopped", "true")
	}

	path := itemPath(wire.PathMaps, c.name) + "?" + query.Encode()
	return sendRequest(ctx, s, http.MethodDelete, path, nil, func(deleted wire.MapResponse) string {
		text := "deleted map " + deleted.Name + " and all its data"
		if deleted.Unconfirmed != "" {
			text += "; " + deleted.Unconfirmed + " has not confirmed the deletion and may still serve clients"
		}
		return text
	})
}
