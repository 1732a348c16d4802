package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// vipMutants returns the mutants for the virtual IP.
func vipMutants() []mutant.Mutant {
	const file = "monitor/failover/vip.go"
	return []mutant.Mutant{
		mutant.One("a brief VIP fault causes no switchover", file, " && f.now.Sub(f.noVIPSince) >= vipDelay", ""),
		mutant.One("the VIP moves at most once per cooldown", file, "case f.inDegradedCooldown():", "case false:"),
		mutant.One("the registry records the time of the move", "monitor/failover/promote.go", ", causeVIP}", "}"),
		mutant.One("pausing failover keeps the VIP in place", file, "case f.m.reg.Settings.Paused:", "case false:"),
		mutant.One("the standby must be able to hold the VIP", file, "f.canHoldVIP(w) && recovered", "recovered"),
		mutant.One("two links may recover together", file, "&& recovered &&", "&& (recovered || true) &&"),
		mutant.One("a full standby does not get the VIP", file, " && w.checkPreferred(f.config) == nil", ""),
		mutant.One("a different VIP does not count", file, "return f.primary == nil ||", "return true ||"),
		mutant.One("a failover prefers a node that can hold the VIP", "monitor/failover/promote.go", "boolToInt(!f.canHoldVIP(w)),", "0,"),
		mutant.One("rebalancing preserves the VIP", "monitor/failover/internal/placement/placement.go", "if to.LacksVIP {", "if false {"),
	}
}

func TestVIPMutants(t *testing.T) {
	mutanttest.Run(t, vipMutants(), mutant.Trial{Package: "./monitor/failover", Tests: "^TestVIP_|Address"}, nil)
}
