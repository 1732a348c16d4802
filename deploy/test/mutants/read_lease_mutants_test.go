package mutants

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

const readLeaseRules = "appnode/replication/read_lease.go"

// TestReadLeaseExplorationMutants checks that the exploration finds a stale read when any one of these rules is removed.
func TestReadLeaseExplorationMutants(t *testing.T) {
	const file = readLeaseRules
	trial := mutant.Trial{
		Package: "./appnode/replication", Tests: "^TestExploration_ReadLeases$",
		Env: []string{"UNDERSTUDY_EXPLORE=" + mutantStates},
	}
	mutanttest.Run(t, []mutant.Mutant{
		mutant.One("a grant defers configurations", "appnode/replication/replica.go", "if r.IsBound(now) {", "if false {"),
		mutant.One("a restarted replica is bound", file, "if r.accepted > 0 {", "if false {"),
		mutant.One("trust allows for a slow clock", file, "+ readLeaseTrust", "+ ReadLeaseDuration"),
		mutant.One("trust counts from the request", file, "return l.response.RequestedAt", "return l.receivedAt"),
		mutant.One("a standby applies its durable records", file, "read.required = r.durable", "read.required = r.commit"),
		mutant.One("only a later request's grant suffices", file, "> read.lastRequest", ">= read.lastRequest"),
	}, trial, func(t *testing.T, r mutant.Result) { require.Contains(t, r.Output, "serves a read at") })
}

// TestReadLeaseMutants covers the state machine's other rules.
func TestReadLeaseMutants(t *testing.T) {
	const file, primary, config = readLeaseRules, "appnode/replication/primary.go", "pkg/protocol/mapconfig.go"
	mutanttest.Run(t, []mutant.Mutant{
		// Granting.
		mutant.One("a pair has two members", config, "len(c.Members) != 2 || ", ""),
		mutant.One("a pair has two in-sync replicas", config, "len(c.InSync) != 2", "len(c.InSync) < 2"),
		mutant.One("a pair's members are the in-sync set", config, " || !c.IsMember(c.InSync[1])", ""),
		mutant.One("a grant defers the partner's handshake", primary, "p.IsBound(now) &&", "false &&"),
		mutant.One("a waiting configuration prevents grants", file, "case r.deferredConfig != nil:", "case false:"),
		mutant.One("only a serving primary grants", file, " || !p.serving", ""),
		mutant.One("only the partner gets a grant", file, " && partner.conn == conn", ""),
		mutant.One("the partner has acknowledged every commit", file, " || standby.durable < p.commit", ""),
		mutant.One("the partner has the user list", file, "request.UsersVersion < users", "false"),
		// Holding.
		mutant.One("a rejection is not a grant", file, "if !l.response.Granted {", "if false {"),
		mutant.One("a primary needs a reliable clock", file, " || !p.uptimeIsReliable", ""),
		mutant.One("a standby needs a reliable clock", file, "r.uptimeIsReliable && ", ""),
		mutant.One("a primary's trust ends with the stream", file, " || standby.conn == 0", ""),
		mutant.One("a standby's trust ends with the stream", file, "r.standby.readLease = readLease{}", ""),
		mutant.One("a new stream inherits no trust", primary, "standby.readLease = readLease{}", ""),
		mutant.One("a read belongs to one stream", file, "read.conn != r.standby.conn || ", ""),
		mutant.One("a standby applies the grant's commit", file, "= r.standby.primaryCommit", "= 0"),
		mutant.One("a standby gets no request before the handshake", file, " || !partner.readLease.enabled", ""),
		mutant.One("a primary gets no request before the handshake", file, "r.standby.readLease.enabled && ", ""),
		// Expiry.
		mutant.One("TTLs count from the grant", file, "uptime - lease.receivedAt", "uptime - lease.requestedAt"),
		mutant.One("due keys count from the request", file, "- lease.response.RequestedAt", "- lease.receivedAt"),
	}, mutant.Trial{Package: "./appnode/replication", Tests: "^TestReadLease_"}, nil)
}

// TestReadLeaseDriverMutants covers the rules that the state machine leaves to its caller.
func TestReadLeaseDriverMutants(t *testing.T) {
	const file = "appnode/internal/replica/read_lease.go"
	mutanttest.Run(t, []mutant.Mutant{
		mutant.One("a read must opt in", "appnode/internal/replica/requests.go", "case !t.AllowReadLease:", "case false:"),
		mutant.One("a replica is bound from its start", "appnode/internal/replica/replica.go", "OnStart(published.startedAt", "OnStart(time.Time{}"),
		mutant.One("a standby serves no key that may be due", file, "WithClock(state.latest)", "WithClock(state.earliest)"),
		mutant.One("a standby shortens no TTL", file, "state.view, state.earliest", "state.view, state.latest"),
		mutant.One("a grant follows the commit seq", "appnode/internal/replica/primary_send.go",
			"commit > c.sentCommit {", "commit > c.sentCommit && !c.readLeaseDue {"),
	}, mutant.Trial{Package: "./appnode/internal/replica", Tests: "^TestReadLease_"}, nil)
}
