package engine

import (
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
}

// NewProgram returns the program for a single command or script.
func NewProgram(call executor.Call) *Program { return &Program{Calls: []executor.Call{call}} }

// NewTransaction returns the program for EXEC. Its reply is an array with that of each call, or [resp.NullArray] if a
// key in watched has changed.
func NewTransaction(calls []executor.Call, watched executor.WatchSet) *Program {
	return &Program{Calls: calls, IsTransaction: true, Watched: watched}
}

// ShareRejections marks programs as a pipeline that has arrived completely, before any of them is executed. A full map's
// rejection of one then also fails the later ones that need as much memory.
func ShareRejections(programs []*Program) {
	for i := 1; i < len(programs); i++ {
		programs[i].ShareRejection(&programs[0].Program)
	}
}
