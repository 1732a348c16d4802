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

// expected is the expected content of a journal.
type expected struct {
	epochs   []protocol.Epoch // of each record since seq 1
	snapshot protocol.Seq
	// keep is the lowest seq that must be readable.
	keep protocol.Seq
}

func (e expected) at(seq protocol.Seq) protocol.Position {
	if seq == 0 {
		return protocol.Position{}
	}
	return protocol.Position{Epoch: e.epochs[seq-1], Seq: seq}
}

func (e expected) boundaries() (list []protocol.Boundary) {
	for i, epoch := range e.epochs {
		if i == 0 || e.epochs[i-1] != epoch {
			list = append(list, protocol.Boundary{Epoch: epoch, First: protocol.Seq(i + 1)})
		}
	}
	return list
}

// step is one call on a journal, and the state that it must produce.
type step struct {
	name  string
	do    func(j *Journal, before expected) error
	after func(before expected) expected
	// partly means that after a crash any number of its records may be there.
	partly bool
}

func writes(epochs ...protocol.Epoch) step {
	return step{
		fmt.Sprint("write ", epochs),
		func(j *Journal, e expected) error {
			batch := batchOf(protocol.Seq(len(e.epochs)+1), epochs...)
			if epochs[0] < starts {
				if err := j.EnsureSpace(len(batch) - BatchHeaderSize); err != nil {
					return err
				}
			}
			return j.Write(batch, nil)
		},
		func(e expected) expected {
			e.epochs = append(slices.Clip(e.epochs), epochs...)
			return e
		},
		true,
	}
}

func cuts(after protocol.Seq) step {
	return step{
		fmt.Sprint("cut after ", after),
		func(j *Journal, _ expected) error { _, err := j.Truncate(after); return err },
		func(e expected) expected {
			e.epochs = slices.Clip(e.epochs[:after])
			return e
		},
		false,
	}
}

func snapshots(seq protocol.Seq) step {
	return step{
		fmt.Sprint("snapshot at ", seq),
		func(j *Journal, e expected) error {
			return j.WriteSnapshot(meta(e.at(seq)), writeState(e.at(seq)))
		},
		func(e expected) expected {
			e.snapshot = seq
			return e
		},
		false,
	}
}

func trims(keep protocol.Seq) step {
	return step{
		fmt.Sprint("trim below ", keep),
		func(j *Journal, _ expected) error { return j.Trim(keep) },
		func(e expected) expected {
			e.keep = max(e.keep, min(keep, e.snapshot+1))
			return e
		},
		false,
	}
}

func rotates() step {
	return step{
		"rotate",
		func(j *Journal, _ expected) error { _, err := j.Rotate(); return err },
		func(e expected) expected { return e },
		false,
	}
}

func installs(epochs ...protocol.Epoch) step {
	to := expected{epochs: epochs, snapshot: protocol.Seq(len(epochs)), keep: protocol.Seq(len(epochs) + 1)}
	return step{
		fmt.Sprint("install at ", len(epochs)),
		func(j *Journal, _ expected) error {
			var b bytes.Buffer
			m := meta(to.at(to.snapshot))
			m.Boundaries = to.boundaries()
			if err := encodeSnapshot(&b, 0, m, writeState(m.Position)); err != nil {
				return err
			}
			_, err := j.InstallSnapshot(&b, accept)
			return err
		},
		func(expected) expected { return to },
		false,
	}
}

// scenario returns steps with everything that changes a journal, over several segments
// and generations.
func scenario() []step {
	return []step{
		writes(1), writes(1, 1, 1), writes(1, 1, 1, 1, 1, 1), writes(1, 1), snapshots(5), trims(6),
		writes(2, 2, 2, 2, 2, 2, 2), cuts(16), writes(3), cuts(13), writes(4, 4, 4, 4, 4), snapshots(14), trims(100),
		installs(1, 1, 2, 2, 5, 5, 5, 5, 5), writes(5, 6, 6), snapshots(11), writes(7, 7, 7, 7, 7, 7), cuts(11),
		installs(1, 1, 1, 8), writes(8, 8), cuts(4), writes(9), rotates(), snapshots(5), trims(6),
	}
}

// check requires that a journal has the state before or after a step, or something
// between if the step may be done partly. It returns the state found.
func check(t *testing.T, j *Journal, before, after expected, partly bool) expected {
	t.Helper()
	is := before
	snapshot := snapshotOf(t, j).Seq
	switch last := j.Last().Seq; {
	case partly:
		require.GreaterOrEqual(t, last, protocol.Seq(len(before.epochs)), "what was acknowledged is lost")
		require.LessOrEqual(t, last, protocol.Seq(len(after.epochs)))
		is = after
		is.epochs = after.epochs[:last]
	case snapshot == after.snapshot && last == protocol.Seq(len(after.epochs)):
		is = after
	}
	require.Equal(t, is.snapshot, snapshot)
	require.Len(t, is.epochs, int(j.Last().Seq))
	require.Equal(t, is.at(j.Last().Seq), j.Last())
	first := j.First()
	require.LessOrEqual(t, first, max(1, is.keep, before.keep))
	require.LessOrEqual(t, first, is.snapshot+1)
	require.Equal(t, is.epochs[first-1:], append([]protocol.Epoch{}, epochs(t, j, 300)...))
	require.Equal(t, append([]protocol.Boundary{}, is.boundaries()...), append([]protocol.Boundary{}, j.Boundaries()...))
	return is
}

// restart opens a journal after a crash. Sometimes it crashes again, repeatedly, during
// the repair.
func restart(t *testing.T, fs *memdisk.Disk, rng *rand.Rand) (*Journal, *memdisk.Disk) {
	t.Helper()
	for range 2 {
		fs.StopAfter(1 + rng.IntN(30))
		j, opened, err := Open(options(fs))
		if err == nil {
			require.Empty(t, opened.Corrupt)
			_ = j.Close()
		}
		fs = crash(fs, rng)
	}
	j, _ := reopen(t, fs)
	return j, fs
}

// crash kills the process, or cuts its power.
func crash(fs *memdisk.Disk, rng *rand.Rand) *memdisk.Disk {
	if rng.IntN(3) == 0 {
		return fs.Kill()
	}
	return fs.PowerLoss(rng)
}

// A power cut or a crash between any two file operations, with further ones during the
// repair, leaves every step done or not done. Nothing that was acknowledged is lost,
// then or later.
func TestCrashAtEveryFileOperation(t *testing.T) {
	steps := scenario()
	for n := 1; ; n++ {
		fs := memdisk.New()
		j, _ := reopen(t, fs)
		fs.StopAfter(n)
		state, failed := expected{}, -1
		for i, s := range steps {
			if err := s.do(j, state); err != nil {
				require.True(t, fs.Off(), "%s: %v", s.name, err)
				failed = i
				break
			}
			state = s.after(state)
		}
		_ = j.Close()
		if failed < 0 {
			require.Greater(t, n, 200)
			return
		}
		for seed := range uint64(2) {
			rng := testRand(seed<<32 | uint64(n))
			afterCrash(t, steps, failed, state, fs.PowerLoss(rng), rng, fmt.Sprintf("%s, operation %d, seed %d", steps[failed].name, n, seed))
		}
	}
}

func afterCrash(t *testing.T, steps []step, failed int, state expected, fs *memdisk.Disk, rng *rand.Rand, what string) {
	t.Helper()
	defer func() {
		if t.Failed() {
			t.Log(what)
		}
	}()
	s := steps[failed]
	j, fs := restart(t, fs, rng)
	is := check(t, j, state, s.after(state), s.partly)
	// New records can be written, and nothing of an interrupted step returns.
	last := protocol.Epoch(1)
	if n := len(is.epochs); n > 0 {
		last = is.epochs[n-1]
	}
	for range 3 {
		more := writes(last+1, last+1)
		require.NoError(t, more.do(j, is))
		is = more.after(is)
	}
	_ = j.Close()
	j, _ = restart(t, crash(fs, rng), rng)
	check(t, j, is, is, false)
	_ = j.Close()
}

// The name of a snapshot may have been only in the cache. After Open it must be
// durable.
func TestTheNameOfASnapshotThatWasFoundIsDurable(t *testing.T) {
	found := 0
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
			found++
		}
		for seed := range uint64(4) {
			j, _ = reopen(t, fs.PowerLoss(testRand(seed)))
			require.Equal(t, snapshot, j.snapshot, "operation %d", n)
		}
	}
	require.Positive(t, found)
}

// What Open found may have been only in the cache of a process that died. After Open
// returns it counts, so a power cut must not remove it.
func TestWhatWasFoundAtOpeningIsDurable(t *testing.T) {
	steps := scenario()
	for n := 1; ; n++ {
		fs := memdisk.New()
		j, _ := reopen(t, fs)
		fs.StopAfter(n)
		state := expected{}
		done := true
		for _, s := range steps {
			done = s.do(j, state) == nil
			if !done {
				break
			}
			state = s.after(state)
		}
		_ = j.Close()
		if done {
			return
		}
		fs = fs.Kill()
		j, _ = reopen(t, fs)
		found, first, snapshot := epochs(t, j, 1000), j.First(), j.snapshot
		<-j.preparer.next.done
		for seed := range uint64(3) {
			j, _ = reopen(t, fs.PowerLoss(testRand(seed)))
			require.Equal(t, first, j.First(), "operation %d", n)
			require.Equal(t, found, epochs(t, j, 1000), "operation %d", n)
			require.Equal(t, snapshot, j.snapshot, "operation %d", n)
			require.NoError(t, j.Close())
		}
	}
}

// One error at any file operation loses nothing that was acknowledged, whether the
// operation was carried out or not. The journal remains usable, or it fails and can be
// opened again. Only after a failed sync of records is its content uncertain.
func TestOneErrorAtEveryFileOperation(t *testing.T) {
	steps := scenario()
	for _, op := range []string{
		"journal sync", "journal segment", "journal segment write", "journal prepare", "journal prepare write",
		"journal cut", "journal cut write", "journal aside", "journal aside write", "journal trim",
		"journal snapshot", "journal snapshot write", "journal install", "journal install write",
	} {
		met := true
		for n := 1; met; n++ {
			for _, fail := range []func(*memdisk.Faulty, string, int, error){(*memdisk.Faulty).Fail, (*memdisk.Faulty).FailLate} {
				synctest.Test(t, func(t *testing.T) {
					mem := memdisk.New()
					fs := memdisk.NewFaulty(mem)
					j, _ := reopen(t, fs)
					synctest.Wait()
					before := fs.Calls(op)
					fail(fs, op, n, syscall.EIO)
					state := expected{}
					for _, s := range steps {
						for want := s.after(state); ; {
							err := s.do(j, state)
							if err == nil {
								state = want
								break
							}
							require.ErrorIs(t, err, syscall.EIO, "%s %d, %s", op, n, s.name)
							if errors.Is(j.Err(), ErrAtRisk) {
								return
							}
							if j.Err() != nil {
								mem = mem.PowerLoss(testRand(uint64(n)))
								_ = j.Close()
								j, _ = reopen(t, mem)
							}
							state = check(t, j, state, want, s.partly)
							if rest := want.epochs[min(len(state.epochs), len(want.epochs)):]; s.partly && len(rest) > 0 {
								s = writes(rest...)
							} else if state.snapshot == want.snapshot && len(state.epochs) == len(want.epochs) {
								break
							}
						}
						synctest.Wait()
					}
					met = fs.Calls(op) >= before+n
					_ = j.Close()
				})
			}
		}
	}
}
