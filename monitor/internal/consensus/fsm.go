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

// machine is the state machine that Raft drives. Raft calls ApplyBatch, Snapshot and Restore from
// one goroutine, in the order of the log.
type machine struct {
	program  protocol.Program
	state    atomic.Pointer[registry.Registry]
	applied  atomic.Uint64 // index of the newest command in state
	onChange func(registry.Registry)
	failure  atomic.Pointer[error] // set once, before failed is closed
	failed   chan struct{}
}

// outcome is the result of a command.
type outcome struct {
	state   registry.Registry // after the command's batch: see [registry.FirstBatch]
	refusal error
	err     error
}

func newMachine(program protocol.Program, onChange func(registry.Registry)) *machine {
	m := &machine{program: program, onChange: onChange, failed: make(chan struct{})}
	m.state.Store(&registry.Registry{})
	return m
}

// Apply implements [raft.FSM].
func (m *machine) Apply(l *raft.Log) any { return m.ApplyBatch([]*raft.Log{l})[0] }

// ApplyBatch implements [raft.BatchingFSM]. The commands of a failover share one new state, because each
// state is a copy of all maps. A command that cannot be read stops the machine for good: if it were
// skipped, this monitor's state would silently differ from the others'.
func (m *machine) ApplyBatch(logs []*raft.Log) []any {
	commands, places := m.decode(logs)
	next, changed := *m.state.Load(), false
	outcomes := slices.Repeat([]any{outcome{state: next, err: m.err()}}, len(logs))
	for done := 0; done < len(commands); {
		var refusals []error
		next, refusals = next.ApplyAll(registry.FirstBatch(commands[done:])...)
		for _, refusal := range refusals {
			outcomes[places[done]] = outcome{state: next, refusal: refusal}
			changed = changed || refusal == nil
			done++
		}
	}
	if len(commands) > 0 {
		m.state.Store(&next)
		m.applied.Store(logs[places[len(places)-1]].Index)
	}
	if changed {
		m.onChange(next)
	}
	return outcomes
}

// decode returns the commands before the first one that cannot be read, and their places in logs.
func (m *machine) decode(logs []*raft.Log) (commands []registry.Command, places []int) {
	for i, l := range logs {
		if l.Type != raft.LogCommand || m.err() != nil { // a batch also has the changes of Raft's members
			continue
		}
		c, err := decodeCommand(l.Data, m.program)
		if err != nil {
			m.fail(fmt.Errorf("log entry %d of the registry: %w", l.Index, err))
			break
		}
		commands, places = append(commands, c), append(places, i)
	}
	return commands, places
}

// Snapshot implements [raft.FSM]. It fails on a failed machine: a snapshot would delete the log
// entry that could not be read.
func (m *machine) Snapshot() (raft.FSMSnapshot, error) {
	if err := m.err(); err != nil {
		return nil, err
	}
	return snapshot{*m.state.Load()}, nil
}

// Restore implements [raft.FSM]. A snapshot of a newer version stops the machine: Raft would take it for
// damaged, and go back to the one before.
func (m *machine) Restore(source io.ReadCloser) error {
	if err := m.err(); err != nil {
		return err
	}
	state, err := decodeSnapshot(source, m.program)
	if problem.CodeOf(err) == problem.UnsupportedVersion {
		m.fail(err)
	}
	if err != nil {
		return err
	}
	m.state.Store(&state)
	m.onChange(state)
	return nil
}

func (m *machine) fail(err error) {
	m.failure.Store(&err)
	close(m.failed)
}

func (m *machine) err() error {
	if p := m.failure.Load(); p != nil {
		return *p
	}
	return nil
}

// snapshot is an immutable state that is written to the disk.
type snapshot struct{ state registry.Registry }

// Persist implements [raft.FSMSnapshot].
func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if err := encodeSnapshot(sink, s.state); err != nil {
		_ = sink.Cancel() // the first error counts
		return fmt.Errorf("write registry snapshot: %w", err)
	}
	if err := sink.Close(); err != nil {
		return fmt.Errorf("close registry snapshot: %w", err)
	}
	return nil
}

// Release implements [raft.FSMSnapshot]. There is nothing to release.
func (snapshot) Release() {}
