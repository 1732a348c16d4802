package consensus

import (
	"fmt"
	"io"
	"slices"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// fsm is the state machine that Raft drives. Raft calls ApplyBatch, Snapshot and Restore from one goroutine, in the
// order of the log. Other goroutines read the atomic fields.
type fsm struct {
	program  protocol.Program
	state    atomic.Pointer[registry.Registry] // replaced, never modified
	applied  atomic.Uint64                     // the log index of the newest command that ApplyBatch has applied
	onChange func(registry.Registry)
	failure  atomic.Pointer[error] // set once, before failed is closed
	failed   chan struct{}
}

// outcome is the result of a command, which Raft returns to [Store.Apply].
type outcome struct {
	state     registry.Registry // the state after the command's batch: see [registry.FirstBatch]
	rejection error             // why the registry refused the command
	err       error             // why the state machine has failed; it did not apply the command
}

func newFSM(program protocol.Program, onChange func(registry.Registry)) *fsm {
	f := &fsm{program: program, onChange: onChange, failed: make(chan struct{})}
	f.state.Store(&registry.Registry{})
	return f
}

// Apply implements [raft.FSM].
func (f *fsm) Apply(l *raft.Log) any { return f.ApplyBatch([]*raft.Log{l})[0] }

// ApplyBatch implements [raft.BatchingFSM]. The commands of a failover share one new state, because each state is a
// copy of all maps.
//
// A command that cannot be read stops the state machine for good. If it were skipped, this monitor's state would
// silently differ from the others'.
func (f *fsm) ApplyBatch(logs []*raft.Log) []any {
	commands, indexes := f.decode(logs)
	next, changed := *f.state.Load(), false
	// Raft needs a result for every entry. Those that are not applied below keep this one.
	outcomes := slices.Repeat([]any{outcome{state: next, err: f.err()}}, len(logs))
	for done := 0; done < len(commands); {
		var rejections []error
		next, rejections = next.ApplyAll(registry.FirstBatch(commands[done:])...)
		for _, rejection := range rejections {
			outcomes[indexes[done]] = outcome{state: next, rejection: rejection}
			changed = changed || rejection == nil
			done++
		}
	}
	if len(commands) > 0 {
		f.state.Store(&next)
		f.applied.Store(logs[indexes[len(indexes)-1]].Index)
	}
	if changed {
		f.onChange(next)
	}
	return outcomes
}

// decode returns the commands before the first one that cannot be read, and their indexes in the slice logs.
func (f *fsm) decode(logs []*raft.Log) (commands []registry.Command, indexes []int) {
	for i, l := range logs {
		if l.Type != raft.LogCommand || f.err() != nil { // A batch also has changes of Raft's configuration.
			continue
		}
		c, err := decodeCommand(l.Data, f.program)
		if err != nil {
			f.fail(fmt.Errorf("log entry %d of the registry: %w", l.Index, err))
			break
		}
		commands, indexes = append(commands, c), append(indexes, i)
	}
	return commands, indexes
}

// Snapshot implements [raft.FSM]. It fails after the state machine has failed: a snapshot would let Raft delete the
// log entry that could not be read.
func (f *fsm) Snapshot() (raft.FSMSnapshot, error) {
	if err := f.err(); err != nil {
		return nil, err
	}
	return snapshot{*f.state.Load()}, nil
}

// Restore implements [raft.FSM]. A snapshot of a newer version stops the state machine. After a mere error, Raft
// would take the snapshot for damaged and go back to the one before.
func (f *fsm) Restore(source io.ReadCloser) error {
	if err := f.err(); err != nil {
		return err
	}
	state, err := decodeSnapshot(source, f.program)
	if problem.CodeOf(err) == problem.UnsupportedVersion {
		f.fail(err)
	}
	if err != nil {
		return err
	}
	f.state.Store(&state)
	f.onChange(state)
	return nil
}

// fail stops the state machine for good. It must be called at most once.
func (f *fsm) fail(err error) {
	f.failure.Store(&err)
	close(f.failed)
}

func (f *fsm) err() error {
	if p := f.failure.Load(); p != nil {
		return *p
	}
	return nil
}

// snapshot is an immutable state that is written to the disk.
type snapshot struct{ state registry.Registry }

// Persist implements [raft.FSMSnapshot].
func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if err := encodeSnapshot(sink, s.state); err != nil {
		_ = sink.Cancel() // The error of the write is the one to report.
		return fmt.Errorf("write registry snapshot: %w", err)
	}
	if err := sink.Close(); err != nil {
		return fmt.Errorf("close registry snapshot: %w", err)
	}
	return nil
}

// Release implements [raft.FSMSnapshot]. There is nothing to release.
func (snapshot) Release() {}
