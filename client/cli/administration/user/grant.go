package user

import (
	"cmp"
	"context"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/transport/wire"
)

// grantCommand implements user grant.
type grantCommand struct {
	grantFlags
}

func (c *grantCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "grant NAME",
		Short: "Give a user access to a map, or to all maps",
		Long: `

This replaces the user's grant for the same map, and keeps the others. The
strongest grant that covers a map applies. admin requires --all-maps.`,
		Example: `
  understudy user grant shop --can read --map prices`,

		MinArgs: 1,
		Flags:   c.flags,
		Check:   c.check,
	}
}

func (c *grantCommand) flags(f *pflag.FlagSet) {
	c.registerPermission(f)
	c.registerScope(f)
}

func (c *grantCommand) check(line framework.CommandLine) error {
	return cmp.Or(c.checkScope(line), c.checkPermission())
}

func (c *grantCommand) Run(ctx context.Context, s framework.Session) error {
	return c.changeGrant(ctx, s, http.MethodPut, wire.GrantRequest{Permission: c.permission})
}
