package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// userMutants returns the mutants for users and permissions.
func userMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a right does not include greater ones", "users.go", "slices.Index(permissions, u.Can) >= need", "true"),
		mutant.One("a right for one map is for no other", "users.go", "*on == *u.Map", "true"),
		mutant.One("a right for one map is not for all", "users.go", "on != nil && *on", "on == nil || *on"),
		mutant.One("the secret's user is in no list", "users.go", "case name == RootUser:", "case false:"),
		mutant.One("an older list does not replace a newer one", "registry/users.go", "users.Version <= r.Users.Version ||", ""),
		mutant.One("no list is newer than all later ones", "registry/users.go", "|| !protocol.IsPossible(users.Version, at)", ""),
		mutant.One("a restore takes no right away from a visible map", "registry/restore.go", "\t\tcase config.Hidden:", "\t\tdefault:"),
		mutant.One("a new registry has the users of the nodes", "registry/rebuild.go", "reg.Users = protocol.Users{}", "_ = reg.Users"),
	}
}

func TestUserMutants(t *testing.T) {
	mutanttest.Run(t, userMutants(), mutant.Trial{Package: "./...", Tests: "User"}, nil)
}
