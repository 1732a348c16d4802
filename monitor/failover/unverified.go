package failover

import (
	"fmt"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
)

// A restarted replica knows only what its disk returns. Recovery cannot distinguish a corrupt last batch from an
// interrupted write, and cannot notice that the disk was rolled back, so the journal may lack acknowledged writes
// although the replica is in the in-sync set. Only a second replica can reveal that. An unverified replica (see
// [protocol.MapReport.Unverified]) is therefore compared before it is promoted:
//   - It ranks below a running standby, which has the map in memory: see rankKey.
//   - It is rejected if it lacks a commit that any node has reported (see checkSameReplica), or if a promotable replica
//     has a longer journal. Preferring the longer journal is safe even if its tail was never committed.
//   - Its promotion waits for the report of a second in-sync replica. Ranking alone is not enough, because the first
//     machine to boot would be promoted before the second one reports.
//
// One comparison suffices if at most one disk is faulty. The wait is bounded by ForcedFailoverDelay, because the other
// machine may never return. See "Restarted replicas" in PROTOCOL.md.

// isUnverified reports whether the node's replica must be compared before it is promoted. An empty one must, even
// without the flag: a disk that was rolled back to before the replica's creation reports nothing about the map.
func (w *watchedNode) isUnverified(id protocol.MapID) bool {
	replica := w.report.Map(id)
	return replica.Unverified || replica.Position.Seq == 0
}

// longerJournal returns a promotable replica whose journal ends after that of w, or nil. It also returns nil if w is
// verified, because the reported position of a running standby is a heartbeat old.
//
// Replicas that cannot be promoted do not count. A standby with priority 0 often has an uncommitted tail after a power
// loss, and would block the map forever.
func (f *facts) longerJournal(w *watchedNode) *watchedNode {
	if !w.isUnverified(f.id) {
		return nil
	}
	for _, u := range f.config.InSync {
		other := f.m.byUUID[u]
		if f.checkUsable(u, other) == nil && other.checkSameReplica(f.config) == nil && f.isAhead(other, w) {
			return other
		}
	}
	return nil
}

// isAhead reports whether the journal of a ends after that of b, comparing epochs first and then seqs.
func (f *facts) isAhead(a, b *watchedNode) bool {
	return a.report.Map(f.id).Position.Compare(b.report.Map(f.id).Position) > 0
}

// uncomparedReplicas returns the names of the in-sync replicas for which the candidate's promotion waits: those without
// a recent report, and those that are ahead but cannot be promoted. It returns nil if the promotion need not wait.
// While the primary is healthy, the result is a prediction that assumes its failure.
func (f *facts) uncomparedReplicas() (names []string) {
	c := f.candidate
	if c == nil || !c.isUnverified(f.id) || f.comparisonTimeLeft() <= 0 {
		return nil
	}
	compared, behind := false, false
	for _, u := range f.config.InSync {
		switch w := f.m.byUUID[u]; {
		case w == c:
		case w == nil: // Its data directory was replaced, so that was the faulty disk.
			compared = true
		case w.isDead() || w.isSuspect() || f.now.Sub(w.liveness().LastContact) > w.expiry() || (w == f.primary && f.cause == ""):
			names = append(names, w.name)
		case f.isAhead(w, c):
			names, behind = append(names, w.name), true
		default:
			compared = true
		}
	}
	if compared && !behind {
		return nil
	}
	return names
}

// comparisonTimeLeft returns how much longer the promotion of an unverified candidate may wait.
func (f *facts) comparisonTimeLeft() time.Duration {
	return f.m.cfg.ForcedFailoverDelay - f.now.Sub(f.candidate.liveness().FirstContact)
}

// describeComparison returns the status line of a promotion that waits for uncomparedReplicas.
func (f *facts) describeComparison() string {
	return fmt.Sprintf("%s has restarted, and its promotion waits up to %s more for %s, which may have a longer journal",
		f.candidate.name, (f.comparisonTimeLeft() + time.Second - 1).Truncate(time.Second),
		strings.Join(f.uncomparedReplicas(), " or "))
}

// describeComparisonRisk names the command that ends the wait for uncomparedReplicas, and what it can lose.
func (f *facts) describeComparisonRisk() string {
	return fmt.Sprintf("nothing would be lost if %s returns in time. To promote %s now, run understudy failover --map %s: "+
		"that loses acknowledged writes if the disk of %[2]s is corrupt or was rolled back",
		strings.Join(f.uncomparedReplicas(), " or "), f.candidate.name, f.m.reg.MapName(f.id))
}

// awaitComparison logs the wait. The message omits the time left, so that it is logged only once.
func (d *decision) awaitComparison() {
	d.reject(LogInfo, fmt.Errorf("%s has restarted, and its promotion waits up to %s for a second in-sync replica",
		d.facts.candidate.name, d.m.cfg.ForcedFailoverDelay))
}
