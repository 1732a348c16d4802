package replica

import (
	"math/rand/v2"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/protocol"
)

// encoded returns the records from first to last of epoch 1, back to back.
func encoded(first, last protocol.Seq) (b []byte) {
	for seq := first; seq <= last; seq++ {
		b = append(b, encodedWith(seq, int(seq%7))...)
	}
	return b
}

// encodedWith returns a record with so many bytes of payload.
func encodedWith(seq protocol.Seq, payload int) []byte {
	return journal.AppendRecord(nil, &journal.Record{Epoch: 1, Seq: seq, Kind: journal.Txn, Payload: make([]byte, payload)})
}

func joined(chunks []chunk) (b []byte) {
	for _, c := range chunks {
		b = append(b, c.data...)
	}
	return b
}

// A primary whose window is not quite full sends one more record, however large. So does the standby
// before, whose records may still be here.
func TestAStandbyTakesTheLargestRecordBeyondTheWindow(t *testing.T) {
	i, seq := newInbox(0), protocol.Seq(0)
	for range 2 {
		for _, size := range []int{windowBytes - 1, journal.RecordHeader + journal.MaxPayload} {
			seq++
			require.NoError(t, i.put(encodedWith(seq, size-journal.RecordHeader), false))
		}
	}
	for range 3 {
		seq++
		if err := i.put(encodedWith(seq, journal.MaxPayload), false); err != nil {
			return
		}
	}
	require.FailNow(t, "it takes everything")
}

// Whatever pieces records come in, and however often: the syncer and the next standby get each of
// them once, in order.
func TestInboxGivesWhatItWasSent(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	for range 200 {
		have := protocol.Seq(rng.IntN(5))
		i, end := newInbox(have), have
		for range 1 + rng.IntN(6) {
			first := end + 1 - min(protocol.Seq(rng.IntN(4)), end-have)
			last := first + protocol.Seq(rng.IntN(4))
			require.NoError(t, i.put(encoded(first, last), true))
			end = max(end, last)
		}
		require.Equal(t, end, i.last())
		for first := have + 1; first <= end; first++ {
			chunks, grown, err := i.from(first)
			require.NoError(t, err)
			require.Nil(t, grown)
			last := chunks[len(chunks)-1].last
			require.Equal(t, encoded(first, last), joined(chunks))
		}
		require.Equal(t, encoded(have+1, end), i.take(0))
		_, _, err := i.from(have)
		require.ErrorIs(t, err, errNotBuffered)
	}
}

func TestInboxTellsOfMore(t *testing.T) {
	i := newInbox(2)
	_, grown, err := i.from(3)
	require.NoError(t, err)
	require.NoError(t, i.put(encoded(3, 4), true))
	<-grown
	chunks, _, err := i.from(3)
	require.NoError(t, err)
	require.Equal(t, encoded(3, 4), joined(chunks))
	_, grown, err = i.from(5)
	require.NoError(t, err)
	i.close()
	<-grown
	_, _, err = i.from(5)
	require.ErrorIs(t, err, errInboxClosed)
	require.Nil(t, i.take(0))
}

func TestInboxTakesNothingBeyondAGap(t *testing.T) {
	i := newInbox(0)
	require.NoError(t, i.put(encoded(1, 4), true))
	require.ErrorIs(t, i.put(encoded(6, 7), true), errGap)
	require.EqualValues(t, 4, i.last())
}

// Records are kept for the next standby while there may be one. What it gets has no gap.
func TestInboxKeepsRecordsForAStandbyOnly(t *testing.T) {
	i := newInbox(0)
	require.NoError(t, i.put(encoded(1, 2), true))
	require.NoError(t, i.put(encoded(3, 4), false))
	require.NoError(t, i.put(encoded(5, 6), true))
	for seq := protocol.Seq(1); seq < 5; seq++ {
		_, _, err := i.from(seq)
		require.ErrorIs(t, err, errNotBuffered)
	}
	leave := i.addRelay()
	require.NoError(t, i.put(encoded(7, 7), false))
	chunks, _, err := i.from(5)
	require.NoError(t, err)
	require.Equal(t, encoded(5, 7), joined(chunks))
	leave()
	require.NoError(t, i.put(encoded(8, 8), false))
	require.Zero(t, i.recent.retainedBytes)
}

func TestInboxForgetsTheOldest(t *testing.T) {
	i := newInbox(0)
	for seq := protocol.Seq(1); seq <= 4; seq++ {
		require.NoError(t, i.put(encodedWith(seq, recentBytes/2), true))
	}
	_, _, err := i.from(1)
	require.ErrorIs(t, err, errNotBuffered)
	require.LessOrEqual(t, i.recent.retainedBytes, int64(recentBytes))
}

func TestInboxRefusesWhatAreNoRecords(t *testing.T) {
	i := newInbox(0)
	whole := encoded(1, 3)
	require.ErrorIs(t, i.put(whole[:len(whole)-1], true), journal.ErrShort)
	require.ErrorContains(t, i.put(nil, true), "no records")
	require.Zero(t, i.last())
}

// Another standby does not know how much waits here for the disk.
func TestInboxHasRoomOnceTheSyncerTakes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		i := newInbox(0)
		require.NoError(t, i.put(encodedWith(1, windowBytes), true))
		room := make(chan struct{})
		go func() { i.awaitCapacity(); close(room) }()
		synctest.Wait()
		select {
		case <-room:
			require.FailNow(t, "it is full")
		default:
		}
		i.take(0)
		<-room
		require.NoError(t, i.put(encodedWith(2, windowBytes), true))
		i.close()
		i.awaitCapacity()
	})
}

func FuzzSpan(f *testing.F) {
	f.Add(encoded(1, 3))
	f.Add(encoded(7, 7)[:journal.BatchHeaderSize])
	f.Fuzz(func(t *testing.T, b []byte) {
		first, last, err := journal.SeqRange(b)
		if err != nil || first == 0 {
			require.Error(t, newInbox(0).put(b, true))
			return
		}
		i := newInbox(first - 1)
		require.NoError(t, i.put(b, true))
		require.Equal(t, last, i.last())
		chunks, _, err := i.from(first)
		require.NoError(t, err)
		require.Equal(t, b, joined(chunks))
	})
}
