package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// newcomerMutants lists the rules about another data directory under a known name.
func newcomerMutants() []mutant.Mutant {
	const file = "failover/newcomer.go"
	return []mutant.Mutant{
		mutant.One("a directory in sync keeps its name", file, `inSync != ""`, "false"),
		mutant.One("a silent node keeps its name for a while", file, "now.Sub(w.directorySilentSince()) >= w.m.cfg.OverrideDelay", "true"),
		mutant.One("only a node that is down loses its name", file, "if w.isDead() && (", "if ("),
		mutant.One("the same address alone proves nothing", file, "w.live().Exited && ", ""),
		mutant.One("a closed connection alone proves nothing", file, " && report.Address == w.entry.Address", ""),
		mutant.One("any report shows that a node has not exited", "failover/internal/detector/detector.go", "n.Exited, n.PortClosed, n.staleUpTo =", "_, n.PortClosed, n.staleUpTo ="),
		mutant.One("a restart that is not registered ends the silence", file, "return later(since, c.heardAt)", "return since"),
		mutant.One("a late answer admits no newcomer", "failover/node.go", `w.whyNameIsKept(c.report, now) != ""`, "false"),
		mutant.One("no order displaces a node that is heard", file, "!w.isDead() || w.isDirectoryHeard(now)", "false"),
		mutant.One("no order chooses between newcomers", file, "len(waiting) > 1", "false"),
		mutant.One("an override admits newcomers only with the statement", file, "if !stopped {", "if false {"),
		mutant.One("an override admits newcomers only for replicas in sync", file, "!f.config.IsInSync(w.entry.UUID)", "false"),
		mutant.One("an override leaves the primaries of other maps", file, "skipped[w.name] = true", "skipped[w.name] = false"),
		mutant.One("an override to a newcomer needs the statement", "failover/orders.go", "to.isStandIn() && !stopped", "false"),
		mutant.One("a newcomer can have more", "failover/discard.go", "longer = append(longer, newcomer.report)", "_ = newcomer"),
		mutant.One("a node outside all in-sync sets moves unconfirmed", "failover/node.go", " || w.mayMoveUnconfirmed(now):", ":"),
		mutant.One("an in-sync node does not move unconfirmed", "failover/node.go", `w.isDead() && w.whyInSync() == "" && `, "w.isDead() && "),
		mutant.One("an unconfirmed move waits a minute", "failover/node.go", " && now.Sub(w.live().SilentSince) >= w.m.cfg.OverrideDelay", ""),
	}
}

// TestNewcomerMutants requires that the tests of newcomers find every mutant.
func TestNewcomerMutants(t *testing.T) {
	mutanttest.Run(t, newcomerMutants(), mutant.Trial{Package: "./failover", Tests: "Newcomer|^TestMove_"}, nil)
}
