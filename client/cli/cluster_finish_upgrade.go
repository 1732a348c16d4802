package cli

import (
	"context"
	"fmt"
	"net/http"

	"understudy.example/pkg/transport/wire"
)

// clusterFinishUpgradeCommand implements cluster finish-upgrade.
type clusterFinishUpgradeCommand struct{}

func (*clusterFinishUpgradeCommand) spec() spec {
	return spec{
		use:   "finish-upgrade",
		short: "Enable a new version's features now, not after seven days",
		long: `

The previous version is rejected from then on.`,
	}
}

// run raises the cluster's feature level.
func (*clusterFinishUpgradeCommand) run(ctx context.Context, s session) error {
	return sendRequest(ctx, s, http.MethodPost, wire.PathFinishUpgrade, nil, func(f wire.UpgradeResponse) string {
		if !f.Raised {
			return fmt.Sprintf("the cluster is already at feature level %d: no upgrade to finish", f.FeatureLevel)
		}
		return fmt.Sprintf("upgrade finalized: feature level %d is active, and older versions are rejected", f.FeatureLevel)
	})
}
