package cli

import (
	"cmp"
	"context"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/pkg/transport/wire"
)

// userGrantCommand implements user grant.
type userGrantCommand struct {
	grantFlags
}

func (c *userGrantCommand) spec() spec {
	return spec{
		use:   "grant NAME",
		short: "Give a user access to a map, or to all maps",
		long: `

This replaces the user's grant for the same map, and keeps the others. The
strongest grant that covers a map applies. admin requires --all-maps.`,
		example: `
  understudy user grant shop --can read --map prices`,

		minArgs: 1,
		flags:   c.flags,
		check:   c.check,
	}
}

func (c *userGrantCommand) flags(f *pflag.FlagSet) {
	c.registerPermission(f)
	c.registerScope(f)
}

func (c *userGrantCommand) check(line commandLine) error {
	return cmp.Or(c.checkScope(line), c.checkPermission())
}

func (c *userGrantCommand) run(ctx context.Context, s session) error {
	return c.changeGrant(ctx, s, http.MethodPut, wire.GrantRequest{Permission: c.permission})
}
