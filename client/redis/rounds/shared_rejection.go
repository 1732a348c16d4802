package rounds

import (
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
)

// sharedRejection lets the programs of one pipeline share a full map's rejection.
//
// A rejection takes several commits, because the program runs alone and tries each remedy. On a connection that a whole
// application shares, reads would wait for seconds behind such writes. A final rejection therefore also fails the later
// programs that need at least as much. They had already arrived, so the map was full during their calls too. That would not
// hold for a timer or for other connections: a worker that has just made space could lose its job.
//
// The connection owns it, except while a committer has one of its programs.
type sharedRejection struct {
	err      error // nil if there is no rejection, or a write may have made space since
	rejected demand
}

// demand describes the writes of an execution.
type demand struct {
	writes       bool
	createdBytes int64 // 0 unless it only creates keys
	reserveShare kv.ReserveShare
}

// ShareRejection puts p in the same pipeline as other. That must have arrived completely, and none of its programs may
// have been executed.
func (p *Program) ShareRejection(other *Program) {
	if other.rejection == nil {
		other.rejection = new(sharedRejection)
	}
	p.rejection = other.rejection
}

// MayShareRejection reports whether an earlier rejection in p's pipeline may apply to p. Only a round can tell.
func (p *Program) MayShareRejection() bool { return p.rejection != nil && p.rejection.err != nil }

// onRejection records that a program has failed with err for lack of memory. r may be nil.
func (r *sharedRejection) onRejection(d demand, err error) {
	if r != nil && d.createdBytes > 0 {
		*r = sharedRejection{err: err, rejected: d}
	}
}

// onExecution returns the rejection if it applies to an execution with demand d. Any other write ends it.
func (r *sharedRejection) onExecution(d demand) error {
	if !d.writes {
		return nil
	}
	if d.createdBytes < r.rejected.createdBytes || d.reserveShare > r.rejected.reserveShare {
		r.err = nil
	}
	return r.err
}

// demandOf returns the demand of p's latest execution, which has made these accesses.
func demandOf(p *Program, accesses []executor.Access) demand {
	if p.isWide() { // Its deletions are in the index, not among the accesses.
		return demand{writes: true}
	}

	d := demand{reserveShare: reserveShareOf(accesses)}
	for _, a := range accesses {
		it := a.Item
		if !a.IsWrite() {
			continue
		}

		// Pops, taken jobs and messages may use the whole reserve, and a cache evicts a large value instead of rejecting it.
		isExempt := p.Pops || p.storesJob || p.WritesLarge || strings.HasPrefix(it.Key, redisformat.MessagePrefix)
		if a.Before().Exists || !it.Exists || isExempt {
			return demand{writes: true}
		}

		d.writes = true
		d.createdBytes += int64(kv.EntryCost + len(it.Key) + len(it.NewText()))
		if c := it.Collection(); c != nil {
			d.createdBytes += c.Bytes()
		}
	}
	return d
}
