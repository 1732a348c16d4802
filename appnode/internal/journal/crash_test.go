package journal

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memdisk"
)

// modelState is the expected content of a journal.
type modelState struct {
	epochs   []protocol.Epoch // epoch of each record, starting at seq 1
	snapshot protocol.Seq
	// firstReadable is the lowest seq that must be readable.
	firstReadable protocol.Seq
}

func (s modelState) at(seq protocol.Seq) protocol.Position {
	if seq == 0 {
		return protocol.Position{}
	}
	return protocol.Position{Epoch: s.epochs[seq-1], Seq: seq}
}

func (s modelState) boundaries() (list []protocol.Boundary) {
	for i, epoch := range s.epochs {
		if i == 0 || s.epochs[i-1] != epoch {
			list = append(list, protocol.Boundary{Epoch: epoch, First: protocol.Seq(i + 1)})
		}
	}
	return list
}

// step is a journal operation and its expected effect.
type step struct {
	name  string
	run   func(j *Journal, before modelState) error
	apply func(before modelState) modelState
	// partial is set if a crash may leave any prefix of the step's records.
	partial bool
}

func writeStep(epochs ...protocol.Epoch) step {
	return step{
		fmt.Sprint("write ", epochs),
		func(j *Journal, state modelState) error {
			batch := encodeBatch(protocol.Seq(len(state.epochs)+1), epochs...)
			if epochs[0] < epochStartBase {
				if err := j.EnsureSpace(len(batch) - BatchHeaderSize); err != nil {
					return err
				}
			}
			return j.Write(batch, nil)
		},
		func(state modelState) modelState {
			state.epochs = append(slices.Clip(state.epochs), epochs...)
			return state
		},
		true,
	}
}

func truncateStep(after protocol.Seq) step {
	return step{
		fmt.Sprint("truncate after ", after),
		func(j *Journal, _ modelState) error { _, err := j.Truncate(after); return err },
		func(state modelState) modelState {
			state.epochs = slices.Clip(state.epochs[:after])
			return state
		},
		false,
	}
}

func snapshotStep(seq protocol.Seq) step {
	return step{
		fmt.Sprint("snapshot at ", seq),
		func(j *Journal, state modelState) error {
			return j.WriteSnapshot(meta(state.at(seq)), writeState(state.at(seq)))
		},
		func(state modelState) modelState {
			state.snapshot = seq
			return state
		},
		false,
	}
}

func trimStep(keep protocol.Seq) step {
	return step{
		fmt.Sprint("trim below ", keep),
		func(j *Journal, _ modelState) error { return j.Trim(keep) },
		func(state modelState) modelState {
			state.firstReadable = max(state.firstReadable, min(keep, state.snapshot+1))
			return state
		},
		false,
	}
}

func rotateStep() step {
	return step{
		"rotate",
		func(j *Journal, _ modelState) error { _, err := j.Rotate(); return err },
		func(state modelState) modelState { return state },
		false,
	}
}

func installStep(epochs ...protocol.Epoch) step {
	installed := modelState{epochs: epochs, snapshot: protocol.Seq(len(epochs)), firstReadable: protocol.Seq(len(epochs) + 1)}
	return step{
		fmt.Sprint("install at ", len(epochs)),
		func(j *Journal, _ modelState) error {
			var b bytes.Buffer
			m := meta(installed.at(installed.snapshot))
			m.Boundaries = installed.boundaries()
			if err := encodeSnapshot(&b, 0, m, writeState(m.Position)); err != nil {
				return err
			}
			_, err := j.InstallSnapshot(&b, acceptSnapshot)
			return err
		},
		func(modelState) modelState { return installed },
		false,
	}
}

// scenario returns steps that cover every mutating operation, across several segments and generations.
func scenario() []step {
	return []step{
		writeStep(1), writeStep(1, 1, 1), writeStep(1, 1, 1, 1, 1, 1), writeStep(1, 1), snapshotStep(5), trimStep(6),
		writeStep(2, 2, 2, 2, 2, 2, 2), truncateStep(16), writeStep(3), truncateStep(13), writeStep(4, 4, 4, 4, 4), snapshotStep(14), trimStep(100),
		installStep(1, 1, 2, 2, 5, 5, 5, 5, 5), writeStep(5, 6, 6), snapshotStep(11), writeStep(7, 7, 7, 7, 7, 7), truncateStep(11),
		installStep(1, 1, 1, 8), writeStep(8, 8), truncateStep(4), writeStep(9), rotateStep(), snapshotStep(5), trimStep(6),
	}
}

// checkState asserts that j is in the state before or after a step or, if partial is set, in between. It returns the
// state it found.
func checkState(t *testing.T, j *Journal, before, after modelState, partial bool) modelState {
	t.Helper()
	actual := before
	snapshot := readSnapshot(t, j).Seq
	switch last := j.Last().Seq; {
	case partial:
		require.GreaterOrEqual(t, last, protocol.Seq(len(before.epochs)), "acknowledged records were lost")
		require.LessOrEqual(t, last, protocol.Seq(len(after.epochs)))
		actual = after
		actual.epochs = after.epochs[:last]
	case snapshot == after.snapshot && last == protocol.Seq(len(after.epochs)):
		actual = after
	}
	require.Equal(t, actual.snapshot, snapshot)
	require.Len(t, actual.epochs, int(j.Last().Seq))
	require.Equal(t, actual.at(j.Last().Seq), j.Last())
	first := j.First()
	require.LessOrEqual(t, first, max(1, actual.firstReadable, before.firstReadable))
	require.LessOrEqual(t, first, actual.snapshot+1)
	require.Equal(t, actual.epochs[first-1:], append([]protocol.Epoch{}, readEpochs(t, j, 300)...))
	require.Equal(t, append([]protocol.Boundary{}, actual.boundaries()...), append([]protocol.Boundary{}, j.Boundaries()...))
	return actual
}

// restart opens a journal after a crash, possibly crashing again, repeatedly, during recovery.
func restart(t *testing.T, fs *memdisk.Disk, rng *rand.Rand) (*Journal, *memdisk.Disk) {
	t.Helper()
	for range 2 {
		fs.StopAfter(1 + rng.IntN(30))
		j, result, err := Open(options(fs))
		if err == nil {
			require.Empty(t, result.CorruptReason)
			_ = j.Close()
		}
		fs = crash(fs, rng)
	}
	j, _ := reopen(t, fs)
	return j, fs
}

// crash simulates either a process kill or a power loss.
func crash(fs *memdisk.Disk, rng *rand.Rand) *memdisk.Disk {
	if rng.IntN(3) == 0 {
		return fs.Kill()
	}
	return fs.PowerLoss(rng)
}

// Every step is atomic across a crash or power loss between any two file operations, including further crashes during
// recovery. No acknowledged record is lost, then or later.
func TestJournal_SurvivesCrashAtEveryFileOperation(t *testing.T) {
	steps := scenario()
	for n := 1; ; n++ {
		fs := memdisk.New()
		j, _ := reopen(t, fs)
		fs.StopAfter(n)
		state, failed := modelState{}, -1
		for i, s := range steps {
			if err := s.run(j, state); err != nil {
				require.True(t, fs.Off(), "%s: %v", s.name, err)
				failed = i
				break
			}
			state = s.apply(state)
		}
		_ = j.Close()
		if failed < 0 {
			require.Greater(t, n, 200)
			return
		}
		for seed := range uint64(2) {
			rng := testRand(seed<<32 | uint64(n))
			checkRecovery(t, steps, failed, state, fs.PowerLoss(rng), rng, fmt.Sprintf("%s, operation %d, seed %d", steps[failed].name, n, seed))
		}
	}
}

func checkRecovery(t *testing.T, steps []step, failed int, state modelState, fs *memdisk.Disk, rng *rand.Rand, desc string) {
	t.Helper()
	defer func() {
		if t.Failed() {
			t.Log(desc)
		}
	}()
	s := steps[failed]
	j, fs := restart(t, fs, rng)
	actual := checkState(t, j, state, s.apply(state), s.partial)
	// The journal accepts new records, and no remnant of the interrupted step reappears.
	last := protocol.Epoch(1)
	if n := len(actual.epochs); n > 0 {
		last = actual.epochs[n-1]
	}
	for range 3 {
		extra := writeStep(last+1, last+1)
		require.NoError(t, extra.run(j, actual))
		actual = extra.apply(actual)
	}
	_ = j.Close()
	j, _ = restart(t, crash(fs, rng), rng)
	checkState(t, j, actual, actual, false)
	_ = j.Close()
}

// A snapshot's directory entry may exist only in the page cache. Open must make it durable.
func TestOpen_SyncsSnapshotName(t *testing.T) {
	recovered := 0
	for n := 1; n < 20; n++ {
		fs := memdisk.New()
		j, _ := reopen(t, fs)
		write(t, j, 1, 5)
		<-j.preparer.next.done
		fs.StopAfter(n)
		_ = j.WriteSnapshot(meta(j.Last()), writeState(j.Last()))
		fs = fs.Kill()
		j, _ = reopen(t, fs)
		snapshot := j.snapshot
		if snapshot.Seq > 0 {
			recovered++
		}
		for seed := range uint64(4) {
			j, _ = reopen(t, fs.PowerLoss(testRand(seed)))
			require.Equal(t, snapshot, j.snapshot, "operation %d", n)
		}
	}
	require.Positive(t, recovered)
}

// A killed process may leave data only in the page cache. Callers rely on whatever Open recovers, so a later power loss
// must not remove it.
func TestOpen_MakesRecoveredStateDurable(t *testing.T) {
	steps := scenario()
	for n := 1; ; n++ {
		fs := memdisk.New()
		j, _ := reopen(t, fs)
		fs.StopAfter(n)
		state := modelState{}
		done := true
		for _, s := range steps {
			done = s.run(j, state) == nil
			if !done {
				break
			}
			state = s.apply(state)
		}
		_ = j.Close()
		if done {
			return
		}
		fs = fs.Kill()
		j, _ = reopen(t, fs)
		epochs, first, snapshot := readEpochs(t, j, 1000), j.First(), j.snapshot
		<-j.preparer.next.done
		for seed := range uint64(3) {
			j, _ = reopen(t, fs.PowerLoss(testRand(seed)))
			require.Equal(t, first, j.First(), "operation %d", n)
			require.Equal(t, epochs, readEpochs(t, j, 1000), "operation %d", n)
			require.Equal(t, snapshot, j.snapshot, "operation %d", n)
			require.NoError(t, j.Close())
		}
	}
}

// A single error at any file operation loses no acknowledged record, whether or not the operation took effect. The
// journal either stays usable or fails and can be reopened. Its content is uncertain only after a failed fsync of
// records.
func TestJournal_SurvivesErrorAtEveryFileOperation(t *testing.T) {
	steps := scenario()
	for _, op := range []string{
		"journal sync", "journal segment", "journal segment write", "journal prepare", "journal prepare write",
		"journal cut", "journal cut write", "journal aside", "journal aside write", "journal trim",
		"journal snapshot", "journal snapshot write", "journal install", "journal install write",
	} {
		injected := true
		for n := 1; injected; n++ {
			for _, fail := range []func(*memdisk.Faulty, string, int, error){(*memdisk.Faulty).Fail, (*memdisk.Faulty).FailLate} {
				synctest.Test(t, func(t *testing.T) {
					mem := memdisk.New()
					fs := memdisk.NewFaulty(mem)
					j, _ := reopen(t, fs)
					synctest.Wait()
					before := fs.Calls(op)
					fail(fs, op, n, syscall.EIO)
					state := modelState{}
					for _, s := range steps {
						for want := s.apply(state); ; {
							err := s.run(j, state)
							if err == nil {
								state = want
								break
							}
							require.ErrorIs(t, err, syscall.EIO, "%s %d, %s", op, n, s.name)
							if errors.Is(j.Err(), ErrSyncFailed) {
								return
							}
							if j.Err() != nil {
								mem = mem.PowerLoss(testRand(uint64(n)))
								_ = j.Close()
								j, _ = reopen(t, mem)
							}
							state = checkState(t, j, state, want, s.partial)
							if rest := want.epochs[min(len(state.epochs), len(want.epochs)):]; s.partial && len(rest) > 0 {
								s = writeStep(rest...)
							} else if state.snapshot == want.snapshot && len(state.epochs) == len(want.epochs) {
								break
							}
						}
						synctest.Wait()
					}
					injected = fs.Calls(op) >= before+n
					_ = j.Close()
				})
			}
		}
	}
}
