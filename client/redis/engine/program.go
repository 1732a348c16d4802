package engine

import (
	"slices"
	"sync"

	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
)

// Program is an [executor.Program] with what each path has learned about it. Its result is provisional until
// [Conn.Execute] reports it as finished.
type Program struct {
	rounds.Program
	offer offerState
	mapID kv.MapID // of the execution that has given it its reply

	whole  *executor.Call   // of a huge pop, while Calls has only some of its keys
	single [1]executor.Call // backs Calls, unless it is a transaction
}

// spareReads holds the programs of [Program.Release]. Allocating one is much of the cost of a cached read.
var spareReads = sync.Pool{New: func() any { return new(Program) }}

// NewProgram returns the program for a single command or script.
func NewProgram(call executor.Call) *Program {
	p := spareReads.Get().(*Program)
	p.single[0] = call
	p.Calls = p.single[:]
	return p
}

// Release lets a later command reuse a finished program, to which the caller must then keep no reference. That is done only
// for plain reads, because a round may still be cleaning up after a write.
func (p *Program) Release() {
	if p.IsPlainRead() && !p.IsTransaction {
		*p = Program{}
		spareReads.Put(p)
	}
}

// NewTransaction returns the program for EXEC. Its reply is an array with that of each call, or [resp.NullArray] if a
// key in watched has changed.
func NewTransaction(calls []executor.Call, watched executor.WatchSet) *Program {
	return &Program{Calls: calls, IsTransaction: true, Watched: watched}
}

// ShareRejections marks programs as a pipeline that has arrived completely, before any of them is executed. A full map's
// rejection of one then also fails the later ones that need as much memory.
func ShareRejections(programs []*Program) {
	if !slices.ContainsFunc(programs, (*Program).MayWrite) {
		return
	}
	for i := 1; i < len(programs); i++ {
		programs[i].ShareRejection(&programs[0].Program)
	}
}
