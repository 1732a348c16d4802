package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
)

// TestReadCacheMutants follows "Cached reads" in PROTOCOL.md.
func TestReadCacheMutants(t *testing.T) {
	const store = "./pkg/store"
	caughtBy(t, store, "TestReplicas_AgreeOnRandomHistories",
		mutant.One("a put is reported", store+"/map.go", "s.reportChange(op.Key)", ""),
		mutant.One("a touch is reported", store+"/map.go", "s.reportChange(e.Key)", ""),
		mutant.One("a deletion is reported", store+"/map.go", "s.reportChange(p.key())", ""),
		mutant.One("a restore is reported", store+"/stage.go", `e.reportChange("")`, ""))

	const replica = "./appnode/internal/replica"
	caughtBy(t, replica, "TestInvalidation_",
		mutant.One("reports reach the table", replica+"/records.go", "m.OnChange(r.changes.Report)", ""),
		mutant.One("a snapshot is reported", replica+"/records.go", "if r.applied != nil {", "if false {"))
	caughtBy(t, "./appnode/replication", "TestExploration_ReadLeases",
		mutant.One("a standby applies before it is valid", readLeaseRules, " || applied < r.durable", ""))

	const table = "./pkg/transport/invalidation"
	caughtBy(t, table, "TestTable_",
		mutant.One("a withdrawal keeps the clock", table+"/table.go", "if s.ValidUntil != 0 {", "if true {"),
		mutant.One("a new table covers earlier changes", table+"/table.go", "raise(&r.highest, seq)", ""))

	const cache = "./client/redis/readcache"
	caughtBy(t, cache, "TestLookup_",
		mutant.One("a hit needs a read lease", cache+"/cache.go", "uptime >= state.ValidUntil", "false"),
		mutant.One("a hit is not due", cache+"/cache.go", "e.deadline != 0 &&", "false &&"),
		mutant.One("a hit needs a recent login", cache+"/cache.go", ">= maxUnconfirmed", ">= time.Hour"),
		mutant.One("an entry is from the table's node", cache+"/cache.go", " || res.Node != s.table.Address().Node", ""))
	caughtBy(t, "./pkg/transport/routing", "TestCachedTxn_",
		mutant.One("a hit never goes back", "pkg/transport/routing/retry.go",
			"res, _ := c.checkedTxn(t, func() (*kv.TxnResult, error) { return lookup(t), nil })", "res := lookup(t)"))
}
