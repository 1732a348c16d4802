package mutants

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// mutantSeeds is the maximum number of random seeds to simulate per mutant.
const mutantSeeds = "5000"

const notInSyncCase = "case !bootstrap && !config.IsInSync(p.Primary.UUID):"

// anyAddress limits the address check to in-sync replicas. Only they have a recorded address, so the check would mask
// the mutants that promote another replica.
var anyAddress = mutant.Edit{
	File: "pkg/protocol/registry/promote.go",
	Old:  "case !bootstrap && config.Addresses[",
	New:  "case config.IsInSync(p.Primary.UUID) && config.Addresses[",
}

// mutants returns one mutant per core safety rule. Both the simulation and the exploration must kill each of them.
func mutants() []mutant.Mutant {
	const changeVersionCheck = "func (r Registry) changeInSync(c protocol.ChangeInSync, at time.Time) (Registry, " +
		"error) {\n\tconfig, err := r.checkVersion(c.Map, c.Version)"
	return []mutant.Mutant{
		mutant.One("a standby counts until its removal is committed", "appnode/replication/primary.go",
			"if p.config.IsInSync(u) {\n\t\treturn true\n\t}",
			"if p.config.IsInSync(u) && (p.request.version != p.config.Version || slices.Contains(p.request.set, u)) {\n\t\treturn true\n\t}"),
		mutant.One("a standby counts before its addition is proposed", "appnode/replication/insync.go",
			"p.request.added[u] = standby.address", "_ = u"),
		mutant.One("a pending addition stays in the maximal set", "appnode/replication/primary.go",
			"return p.isAddRequested(u)", "return false"),
		mutant.One("an abandoned addition stays in the maximal set until a newer version", "appnode/replication/insync.go",
			"\tif !outstanding {\n\t\tp.request = changeRequest{version: p.config.Version, added: map[protocol.UUID]string{}}\n\t}",
			"\tp.request = changeRequest{version: p.config.Version, added: map[protocol.UUID]string{}}"),
		mutant.One("ChangeInSync is conditional on the version", "pkg/protocol/registry/insync.go", changeVersionCheck,
			strings.Replace(changeVersionCheck, "r.checkVersion(c.Map, c.Version)", "r.checkVersion(c.Map, r.Maps[c.Map].Version)", 1)),
		{Rule: "Promote accepts only an in-sync replica", Edits: []mutant.Edit{
			{File: "pkg/protocol/registry/promote.go", Old: notInSyncCase, New: "case !bootstrap && !config.IsMember(p.Primary.UUID):"},
			anyAddress,
			{
				File: "monitor/failover/promote.go",
				Old:  "for _, u := range f.config.InSync {\n\t\tw := f.m.byUUID[u]\n\t\tisExcluded",
				New:  "for _, u := range f.config.Members {\n\t\tw := f.m.byUUID[u]\n\t\tisExcluded",
			},
		}},
		mutant.One("Promote preserves the in-sync set", "pkg/protocol/registry/promote.go",
			"\tconfig.Primary = p.Primary\n\tconfig.Down",
			"\tconfig.InSync = slices.DeleteFunc(config.InSync, "+
				"func(u protocol.UUID) bool { return u == config.Primary.UUID && u != p.Primary.UUID })\n\tconfig.Primary = p.Primary\n\tconfig.Down"),
		mutant.One("nothing is served before the epoch-start commits", "appnode/replication/primary.go",
			"if !p.serving && p.commit >= p.epochStart {", "if !p.serving {"),
		mutant.One("only acks after this epoch's handshake count", "appnode/replication/primary.go",
			"standby.durable = 0", "standby.durable = min(h.Last, p.last.Seq)"),
		mutant.One("an older configuration is ignored", "appnode/replication/replica.go",
			"config.Version <= r.config.Version || config.Epoch < r.accepted", "config.Version == r.config.Version"),
		mutant.One("an epoch belongs to one incarnation", "appnode/replication/replica.go",
			"case r.config.Primary == r.self && r.last.Epoch < r.config.Epoch:", "case r.config.Primary.UUID == r.self.UUID:"),
		mutant.One("a replica is a data directory, not a name", "pkg/protocol/registry/node.go",
			"\t\t\tconfig.Members[i] = replacement\n\t\t}\n",
			"\t\t\tconfig.Members[i] = replacement\n\t\t}\n"+
				"\t\tif j := slices.Index(config.InSync, old); i >= 0 && j >= 0 {\n\t\t\tconfig.InSync[j] = replacement\n\t\t}\n"),
		mutant.One("a handshake response belongs to its connection", "appnode/replication/standby.go",
			"func (r *Replica) HandleHelloResponse(conn ConnID, epoch protocol.Epoch, commonEnd protocol.Seq) error {\n"+
				"\tif err := r.checkConn(conn, epoch); err != nil {",
			"func (r *Replica) HandleHelloResponse(conn ConnID, epoch protocol.Epoch, commonEnd protocol.Seq) error {\n"+
				"\tif err := r.checkConn(conn, epoch); err != nil && r.phase != phaseStandby {"),
		mutant.One("journals are compared by epochs", "appnode/replication/standby.go",
			"func CommonEnd(a []protocol.Boundary, aLast protocol.Seq, b []protocol.Boundary, bLast protocol.Seq) protocol.Seq {",
			"func CommonEnd(a []protocol.Boundary, aLast protocol.Seq, b []protocol.Boundary, "+
				"bLast protocol.Seq) protocol.Seq {\n\tif len(a) > 0 {\n\t\treturn min(aLast, bLast)\n\t}"),
		mutant.One("a standby has all committed records before it is added", "appnode/replication/insync.go",
			"return standby.durable >= p.commit && standby.durable >= p.epochStart && ", "return standby.durable >= p.epochStart && "),
		{Rule: "a standby has the epoch-start before it is added", Edits: []mutant.Edit{
			{
				File: "appnode/replication/insync.go",
				Old:  "return standby.durable >= p.commit && standby.durable >= p.epochStart && ",
				New:  "return standby.durable >= p.commit && ",
			},
			{File: "appnode/replication/insync.go", Old: "case !p.serving:", New: "case false:"},
		}},
		mutant.One("the commit seq is the minimum over the maximal set", "appnode/replication/primary.go",
			"\t\t\tlowest = min(lowest, standby.durable)\n\t\t}\n\t}\n\tfor _, u",
			"\t\t\tlowest = max(lowest, standby.durable)\n\t\t}\n\t}\n\tfor _, u"),
		mutant.One("a standby commits only records that match the primary's", "appnode/replication/standby.go",
			"min(r.standby.primaryCommit, r.durable, r.standby.matched)", "min(r.standby.primaryCommit, r.durable)"),
		mutant.One("a standby commits only synced records", "appnode/replication/standby.go",
			"min(r.standby.primaryCommit, r.durable, r.standby.matched)", "min(r.standby.primaryCommit, r.last.Seq)"),
		mutant.One("a read waits for a round that starts after it", "appnode/replication/primary.go",
			"p.startDueRound(now)\n\treturn next", "p.startDueRound(now)\n\treturn min(next, p.latestRound)"),
		mutant.One("a read does not join an overlapping round in flight", "appnode/replication/primary.go",
			"next := p.latestRound + 1", "if p.rounds.inFlight > 1 {\n\t\treturn p.latestRound\n\t}\n\tnext := p.latestRound + 1"),
		mutant.One("a confirmation does not count for later rounds in flight", "appnode/replication/primary.go",
			"standby.ackedRound = max(standby.ackedRound, number)",
			"standby.ackedRound = max(standby.ackedRound, number)\n\t\tif p.rounds.inFlight > 1 {\n\t\t\tstandby.ackedRound = p.latestRound\n\t\t}"),
		mutant.One("a read at a primary with standbys waits for a round", "appnode/replication/primary.go",
			"next := p.latestRound + 1", "if p.rounds.inFlight == 0 {\n\t\treturn 0\n\t}\n\tnext := p.latestRound + 1"),
		mutant.One("a round is confirmed only in the accepted epoch", "appnode/replication/standby.go",
			"func (r *Replica) CheckStream(conn ConnID, epoch protocol.Epoch) error {\n\tif err := r.checkConn(conn, epoch); err != nil {",
			"func (r *Replica) CheckStream(conn ConnID, epoch protocol.Epoch) error {\n\tif r.phase == phasePrimary {\n"+
				"\t\treturn nil\n\t}\n\tif err := r.checkConn(conn, epoch); err != nil {"),
		mutant.One("every configuration change bumps the version", "pkg/protocol/registry/registry.go",
			"config.Version = r.Maps[id].Version + 1", "config.Version = max(1, r.Maps[id].Version)"),
	}
}

// scriptedMutants returns the mutants for core rules that matter only in a window of about a millisecond. They can
// survive thousands of random simulations, so the exploration and a scripted simulation must kill each of them.
func scriptedMutants() []mutant.Mutant {
	const promoteVersionCheck = "func (p Promote) apply(reg Registry, at time.Time) (Registry, error) {\n\tconfig, err := reg.checkVersion(p.Map, p.Version)"
	return []mutant.Mutant{
		{Rule: "Promote is validated against the current set", Edits: []mutant.Edit{
			{
				File: "pkg/protocol/registry/promote.go", Old: promoteVersionCheck,
				New: strings.Replace(promoteVersionCheck, "reg.checkVersion(p.Map, p.Version)",
					"reg.checkVersion(p.Map, reg.Maps[p.Map].Version)", 1),
			},
			{File: "pkg/protocol/registry/promote.go", Old: notInSyncCase, New: "case false:"},
			anyAddress,
		}},
		mutant.One("a standby that is being added must confirm", "appnode/replication/primary.go",
			"if p.InMaximalSet(u) {\n\t\t\tlowest = min(lowest, standby.ackedRound)",
			"if p.config.IsInSync(u) {\n\t\t\tlowest = min(lowest, standby.ackedRound)"),
		mutant.One("a primary is alone only if no standby is being added", "appnode/replication/primary.go", "p.MaximalSetSize() == 1", "len(p.config.InSync) == 1"),
	}
}

// cloneMutants returns the mutants for telling a data directory apart from its clones. Only the simulation runs them,
// because the exploration does not model clones.
func cloneMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("an in-sync standby must run at its recorded address", "appnode/replication/primary.go",
			"case isRegistered && (!promotable || entry.Address == required):", "case isRegistered:"),
		mutant.One("an unregistered process must respond at the address", "appnode/replication/primary.go",
			"case promotable && h.VerifiedAddress != \"\" && h.VerifiedAddress == required:",
			"case promotable && !isRegistered:"),
		{Rule: "a replica is promoted only at its recorded address", Edits: []mutant.Edit{
			{File: "pkg/protocol/registry/promote.go", Old: "case !bootstrap && config.Addresses[p.Primary.UUID] != node.Address:", New: "case false:"},
			{File: "monitor/failover/node.go", Old: "if config.Addresses[w.entry.UUID] != w.entry.Address {", New: "if false {"},
		}},
		mutant.One("a replica that lacks committed records is not promoted", "monitor/failover/node.go", "end.Compare(committed) < 0 &&", "false &&"),
	}
}

var (
	violationPattern = regexp.MustCompile(`seed (\d+): (.*) \(reproduce with`)
	stepsPattern     = regexp.MustCompile(`caught in run (\d+), after (\d+) steps`)
)

// TestMutants checks that the simulation kills every mutant.
func TestMutants(t *testing.T) {
	trial := mutant.Trial{Package: simulationPackage, Tests: "^TestSimulation$", Env: []string{"UNDERSTUDY_SIM_SEEDS=" + mutantSeeds}}
	trial.Timeout = time.Hour // Some mutants need hundreds of seeds, which can take minutes.
	mutanttest.Run(t, slices.Concat(mutants(), cloneMutants(), deltaSimulationMutants()), trial, func(t *testing.T, r mutant.Result) {
		found := violationPattern.FindStringSubmatch(r.Output)
		require.NotNil(t, found, "the mutant failed without a violation:\n%s", r.Tail())
		if steps := stepsPattern.FindString(r.Output); steps != "" {
			t.Logf("%s: %s", steps, found[2])
		}
	})
}

func TestScriptedMutants(t *testing.T) {
	trial := mutant.Trial{Package: simulationPackage, Tests: "^TestSimulation_(PrimaryMissesAddition|DelayedPromotion)$"}
	mutanttest.Run(t, scriptedMutants(), trial, func(t *testing.T, r mutant.Result) {
		require.Contains(t, r.Output, "was acknowledged", "the mutant failed without a lost write or a stale read")
	})
}
