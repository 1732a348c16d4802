package journal

import (
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memdisk"
)

// randomStep returns a random step that is valid in state.
func randomStep(rng *rand.Rand, state modelState) step {
	last := protocol.Seq(len(state.epochs))
	epoch := protocol.Epoch(1)
	if last > 0 {
		epoch = state.epochs[last-1] + protocol.Epoch(rng.IntN(5)/4)
	}
	between := func(low, high protocol.Seq) protocol.Seq {
		return low + protocol.Seq(rng.Uint64N(uint64(high-low+1)))
	}
	switch choice := rng.IntN(20); {
	case choice < 3 && last > 0:
		return truncateStep(between(max(state.snapshot, 0), last))
	case choice < 5 && last > 0:
		return snapshotStep(between(max(1, state.snapshot), last))
	case choice < 8 && state.snapshot > 0:
		return trimStep(between(1, last+2))
	case choice < 9 && last > 0:
		return installStep(slices.Concat(state.epochs, []protocol.Epoch{epoch, epoch + 1})[:between(1, last+2)]...)
	}
	epochs := make([]protocol.Epoch, 1+rng.IntN(12))
	for i := range epochs {
		epochs[i] = epoch
	}
	return writeStep(epochs...)
}

func TestJournal_MatchesModel(t *testing.T) {
	for seed := range uint64(8) {
		rng := testRand(seed)
		fs := memdisk.New()
		j, _ := reopen(t, fs)
		state := modelState{}
		for range 60 {
			s := randomStep(rng, state)
			require.NoError(t, s.run(j, state), s.name)
			state = s.apply(state)
			if rng.IntN(8) == 0 {
				_ = j.Close()
				fs = crash(fs, rng)
				j, _ = reopen(t, fs)
			}
			checkState(t, j, state, state, false)
			require.LessOrEqual(t, j.First(), max(1, state.firstReadable))
			if len(state.epochs) == 0 {
				continue
			}
			p := state.at(1 + protocol.Seq(rng.IntN(len(state.epochs))))
			e, ok := j.EpochAt(p.Seq)
			require.True(t, ok)
			require.Equal(t, p.Epoch, e)
		}
		_ = j.Close()
	}
}

// Readers that run concurrently with any mutation see only complete records, in order.
func TestRead_ConcurrentWithWrites(t *testing.T) {
	j, _ := reopen(t, memdisk.New())
	stop := make(chan struct{})
	var readers sync.WaitGroup
	for range 3 {
		readers.Go(func() {
			var buf []byte
			for {
				select {
				case <-stop:
					return
				default:
				}
				if err := readAll(j, &buf); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	state := modelState{}
	rng := testRand(1)
	for range 250 {
		s := randomStep(rng, state)
		require.NoError(t, s.run(j, state), s.name)
		state = s.apply(state)
	}
	close(stop)
	readers.Wait()
	checkState(t, j, state, state, false)
}

func readAll(j *Journal, buf *[]byte) error {
	for next := j.First(); ; {
		b, last, err := j.Read(next, *buf, 500)
		if errors.Is(err, ErrTrimmed) {
			return nil
		}
		if err != nil {
			return err
		}
		_, _, _ = j.Boundaries(), j.Last(), j.Err()
		err = EachRecord(b, func(r Record, _ []byte) error {
			if r.Seq != next {
				return errors.New("record out of sequence")
			}
			next++
			return nil
		})
		if err != nil || last != next-1 {
			return errors.Join(err, errors.New("records do not match the seq that Read returned"))
		}
		if len(b) == 0 {
			return nil
		}
		*buf = b
	}
}

func TestRead_DetectsBitRot(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 3, 3)
	s := j.active()
	for _, at := range []int64{segmentHeaderSize + 2, segmentHeaderSize + BatchHeaderSize + RecordHeaderSize + 1, segmentHeaderSize + BatchHeaderSize + 6} {
		b := []byte{0}
		_, err := s.file.ReadAt(b, at)
		require.NoError(t, err)
		_, err = s.file.WriteAt([]byte{b[0] ^ 0x10}, at)
		require.NoError(t, err)
		_, _, err = j.Read(1, nil, 1)
		require.ErrorIs(t, err, ErrCorrupt)
		_, err = s.file.WriteAt(b, at)
		require.NoError(t, err)
	}
	require.Len(t, readEpochs(t, j, 1), 6)
}
