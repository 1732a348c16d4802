package user

import (
	"cmp"
	"context"
	"errors"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// grantFlags holds the operand and the flags that describe one of a user's grants.
type grantFlags struct {
	user       string
	permission protocol.Permission
	mapName    string // empty means all maps, even if the login file selects one
	allMaps    bool
}

func (g *grantFlags) registerPermission(f *pflag.FlagSet) {
	f.StringVar((*string)(&g.permission), "can", "", "the `PERMISSION`: read, write or admin")
}

func (g *grantFlags) registerScope(f *pflag.FlagSet) {
	f.StringVar(&g.mapName, "map", "", "the grant is for the map `NAME`")
	f.BoolVar(&g.allMaps, "all-maps", false, "the grant is for all current and future maps")
}

// requestedGrant returns the grant given by --can and --map. Without --map, it is for all maps.
func (g *grantFlags) requestedGrant() protocol.NamedGrant {
	return protocol.NamedGrant{Permission: g.permission, Map: cmp.Or(g.mapName, protocol.AllMaps)}
}

// checkUserAndMap stores the user, and validates both names. It rejects an empty --map, or an unset shell variable
// would select all maps.
func (g *grantFlags) checkUserAndMap(line framework.CommandLine) error {
	g.user = line.Operand()

	if line.Changed["map"] {
		if err := protocol.CheckName("map", g.mapName); err != nil {
			return err
		}
	}
	return protocol.CheckUserName(g.user)
}

func (g *grantFlags) checkPermission() error {
	if g.permission == "" {
		return errors.New("the permission is missing: add --can read, --can write or --can admin")
	}
	return g.requestedGrant().Check()
}

func (g *grantFlags) checkScope(line framework.CommandLine) error {
	if line.Changed["map"] == g.allMaps {
		return errors.New("specify exactly one of --map NAME and --all-maps")
	}
	return g.checkUserAndMap(line)
}

// changeGrant sends an admin request for one grant, and prints the user's access before and after it.
func (g *grantFlags) changeGrant(ctx context.Context, s framework.Session, method string, body any) error {
	path := framework.ItemPath(wire.PathUsers, g.user) + wire.PathGrants + "/" + g.requestedGrant().Map
	return framework.SendRequest(ctx, s, method, path, body, func(changed wire.GrantResponse) string {
		warnUnconfirmed(s, changed.Unconfirmed)
		return "before: " + show.Access(changed.Before) + "\nafter:  " + show.Access(changed.After)
	})
}

func warnUnconfirmed(s framework.Session, nodes []string) {
	if len(nodes) > 0 {
		s.Notify(strings.Join(nodes, ", ") + " did not confirm the change and may not apply it until a monitor is reachable")
	}
}
