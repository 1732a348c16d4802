package maps

import (
	"context"
	"fmt"
	"net/http"
	"net/url"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// deleteCommand implements map delete.
type deleteCommand struct {
	name           string
	confirmation   string
	confirmStopped bool
}

func (c *deleteCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "delete NAME",
		SuggestFor: "drop remove",
		Short:      "Delete a map and all its data",
		MinArgs:    1,
		Flags:      c.flags,
		Check:      c.check,
	}
}

func (c *deleteCommand) flags(f *pflag.FlagSet) {
	f.StringVar(&c.confirmation, "yes", "", "repeat the `NAME`")
	framework.ConfirmStoppedFlag(f, &c.confirmStopped)
}

func (c *deleteCommand) check(line framework.CommandLine) error {
	c.name = line.Operand()

	if err := protocol.CheckName("map", c.name); err != nil {
		return err
	}
	if c.confirmation != c.name {
		return fmt.Errorf("this deletes all data in map %s: confirm with --yes %s", c.name, c.name)
	}
	return nil
}

func (c *deleteCommand) Run(ctx context.Context, s framework.Session) error {
	query := url.Values{"yes": {c.name}}
	if c.confirmStopped {
		query.Set("confirm_stopped", "true")
	}

	path := framework.ItemPath(wire.PathMaps, c.name) + "?" + query.Encode()
	return framework.SendRequest(ctx, s, http.MethodDelete, path, nil, func(deleted wire.MapResponse) string {
		text := "deleted map " + deleted.Name + " and all its data"
		if deleted.Unconfirmed != "" {
			text += "; " + deleted.Unconfirmed + " has not confirmed the deletion and may still serve clients"
		}
		return text
	})
}
