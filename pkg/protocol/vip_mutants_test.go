package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// vipMutants returns the mutants for the virtual IP.
func vipMutants() []mutant.Mutant {
	const file = "failover/vip.go"
	return []mutant.Mutant{
		mutant.One("a short loss of the address moves nothing", file, " && f.now.Sub(f.noVIPSince) >= vipDelay", ""),
		mutant.One("the address moves once in ten minutes", file, "case f.inDegradedCooldown():", "case false:"),
		mutant.One("the registry has the time of that move", "failover/promote.go", ", causeVIP}", "}"),
		mutant.One("a pause keeps the address in place", file, "case f.m.reg.Settings.Paused:", "case false:"),
		mutant.One("the standby must say that it can", file, "f.canHoldVIP(w) && recovered", "recovered"),
		mutant.One("two carriers may return at the same time", file, "&& recovered &&", "&& (recovered || true) &&"),
		mutant.One("a full standby does not get the address", file, " && w.checkPreferred(f.config) == nil", ""),
		mutant.One("another address does not count", file, "return f.primary == nil ||", "return true ||"),
		mutant.One("a failover prefers a node that can", "failover/promote.go", "oneIf(!f.canHoldVIP(w)),", "0,"),
		mutant.One("the balance keeps the address", "failover/internal/placement/placement.go", "if to.LacksVIP {", "if false {"),
	}
}

func TestVIPMutants(t *testing.T) {
	mutanttest.Run(t, vipMutants(), mutant.Trial{Package: "./failover", Tests: "^TestVIP_|Address"}, nil)
}
