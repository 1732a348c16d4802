package consensus

import (
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// fsm is the replicated state machine. Raft calls ApplyBatch, Snapshot and Restore from a single goroutine, in log
// order. Other goroutines read only the atomic fields.
type fsm struct {
	program       protocol.BuildInfo
	state         atomic.Pointer[registry.Registry] // copy-on-write
	applied       atomic.Uint64                     // log index of the last command applied by ApplyBatch
	onChange      func(registry.Registry)
	lastCommandAt time.Time
	lastTerm      uint64
	lastPause     atomic.Pointer[Pause]
	failure       atomic.Pointer[error] // set once, before failed is closed
	failed        chan struct{}
}

// minPause exceeds the minute after which a leader advances the registry generation.
const minPause = 75 * time.Second

// Pause is an interval between two commands that is too long for the monitors to have had a leader throughout.
type Pause struct{ From, To time.Time }

// LastPause returns the latest pause in the log since its snapshot, or nil.
func (s *Store) LastPause() *Pause { return s.fsm.lastPause.Load() }

// outcome is the result of a command, which Raft returns to [Store.Apply].
type outcome struct {
	state     registry.Registry // state after the command's batch; see [registry.FirstBatch]
	rejection error             // why the registry rejected the command
	err       error             // why the state machine failed; the command was not applied
}

func newFSM(program protocol.BuildInfo, onChange func(registry.Registry)) *fsm {
	f := &fsm{program: program, onChange: onChange, failed: make(chan struct{})}
	f.state.Store(&registry.Registry{})
	return f
}

// Apply implements [raft.FSM].
func (f *fsm) Apply(l *raft.Log) any { return f.ApplyBatch([]*raft.Log{l})[0] }

// ApplyBatch implements [raft.BatchingFSM]. The commands of a failover share one new state, because creating a state
// copies all maps.
//
// A command that cannot be decoded halts the state machine permanently. Skipping it would make this monitor silently
// diverge from its peers.
func (f *fsm) ApplyBatch(logs []*raft.Log) []any {
	commands, indexes := f.decode(logs)
	next, changed := *f.state.Load(), false
	// Raft requires a result for every entry. This is the default for entries not applied below.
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
	for i, c := range commands {
		term := logs[indexes[i]].Term // Within one term, only the leader's clock has jumped.
		if !f.lastCommandAt.IsZero() && term != f.lastTerm && c.At.Sub(f.lastCommandAt) >= minPause {
			f.lastPause.Store(&Pause{From: f.lastCommandAt, To: c.At})
		}
		f.lastCommandAt, f.lastTerm = c.At, term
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

// decode returns the commands that precede the first undecodable command, and their positions in logs.
func (f *fsm) decode(logs []*raft.Log) (commands []registry.Command, indexes []int) {
	for i, l := range logs {
		if l.Type != raft.LogCommand || f.err() != nil { // A batch may also contain configuration changes.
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

// Snapshot implements [raft.FSM]. It fails once the state machine has failed, because a snapshot would let Raft compact
// the entry that could not be decoded.
func (f *fsm) Snapshot() (raft.FSMSnapshot, error) {
	if err := f.err(); err != nil {
		return nil, err
	}
	return snapshot{*f.state.Load()}, nil
}

// Restore implements [raft.FSM]. A snapshot from a newer version halts the state machine. If Restore only returned an
// error, Raft would treat the snapshot as corrupt and fall back to the previous snapshot.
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
	f.lastCommandAt = time.Time{}
	f.onChange(state)
	return nil
}

// fail halts the state machine permanently. It must be called at most once.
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

// snapshot is an immutable state to be persisted.
type snapshot struct{ state registry.Registry }

// Persist implements [raft.FSMSnapshot].
func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if err := encodeSnapshot(sink, s.state); err != nil {
		_ = sink.Cancel() // Report the write error instead.
		return fmt.Errorf("write registry snapshot: %w", err)
	}
	if err := sink.Close(); err != nil {
		return fmt.Errorf("close registry snapshot: %w", err)
	}
	return nil
}

// Release implements [raft.FSMSnapshot]. It is a no-op.
func (snapshot) Release() {}
