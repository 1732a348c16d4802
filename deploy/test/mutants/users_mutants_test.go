package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// userMutants returns the mutants for users and permissions.
func userMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a permission does not imply stronger ones", "pkg/protocol/grant.go", "slices.Index(permissions, p) >= need", "true"),
		mutant.One("a map permission does not cover other maps", "pkg/protocol/grant.go", "*mapID == g.MapID", "true"),
		mutant.One("a map permission does not cover the cluster", "pkg/protocol/grant.go", "mapID != nil && *mapID", "mapID == nil || *mapID"),
		mutant.One("the root user is reserved", "pkg/protocol/users.go", "name == RootUser", "false"),
		mutant.One("an older list does not replace a newer one", "pkg/protocol/registry/users.go", "users.Version <= r.Users.Version ||", ""),
		mutant.One("an out-of-range list version is rejected", "pkg/protocol/registry/users.go", "|| !protocol.IsPlausible(users.Version, at)", ""),
		mutant.One("a restore keeps permissions on visible maps", "pkg/protocol/registry/grants.go", "|| !r.isOrphaned(u.Grants[j])", ""),
		mutant.One("a rebuilt registry takes its users from the nodes", "pkg/protocol/registry/rebuild.go", "reg.Users = protocol.Users{}", "_ = reg.Users"),
	}
}

func TestUserMutants(t *testing.T) {
	mutanttest.Run(t, userMutants(), mutant.Trial{Package: corePackages, Tests: "User"}, nil)
}
