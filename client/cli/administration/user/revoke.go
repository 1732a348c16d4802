package user

import (
	"context"
	"net/http"

	"understudy.example/client/cli/framework"
)

// revokeCommand implements user revoke.
type revokeCommand struct {
	grantFlags
}

func (c *revokeCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "revoke NAME",
		Short: "Remove one of a user's grants",
		Long: `

Requests and watches that depended on the grant are canceled. --all-maps
removes only the grant for all maps, and keeps those for single maps.`,
		Example: `
  understudy user revoke shop --map prices`,

		MinArgs: 1,
		Flags:   c.registerScope,
		Check:   c.checkScope,
	}
}

func (c *revokeCommand) Run(ctx context.Context, s framework.Session) error {
	return c.changeGrant(ctx, s, http.MethodDelete, nil)
}
