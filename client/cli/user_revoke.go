package cli

import (
	"context"
	"net/http"
)

// userRevokeCommand implements user revoke.
type userRevokeCommand struct {
	grantFlags
}

func (c *userRevokeCommand) spec() spec {
	return spec{
		use:   "revoke NAME",
		short: "Remove one of a user's grants",
		long: `

Requests and watches that depended on the grant are canceled. --all-maps
removes only the grant for all maps, and keeps those for single maps.`,
		example: `
  understudy user revoke shop --map prices`,

		minArgs: 1,
		flags:   c.registerScope,
		check:   c.checkScope,
	}
}

func (c *userRevokeCommand) run(ctx context.Context, s session) error {
	return c.changeGrant(ctx, s, http.MethodDelete, nil)
}
