package replica

import (
	"math/rand/v2"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/protocol"
)

// encodeRecords returns the concatenated records first..last of epoch 1.
func encodeRecords(first, last protocol.Seq) (b []byte) {
	for seq := first; seq <= last; seq++ {
		b = append(b, encodeRecord(seq, int(seq%7))...)
	}
	return b
}

// encodeRecord returns a record with a payload of the given size.
func encodeRecord(seq protocol.Seq, payload int) []byte {
	return journal.AppendRecord(nil, &journal.Record{Epoch: 1, Seq: seq, Kind: journal.Txn, Payload: make([]byte, payload)})
}

func joinChunks(chunks []chunk) (b []byte) {
	for _, c := range chunks {
		b = append(b, c.data...)
	}
	return b
}

// A primary whose window is not quite full sends one more record of any size. So does an upstream standby, whose
// records may still be in the inbox.
func TestInbox_AcceptsLargestRecordBeyondWindow(t *testing.T) {
	i, seq := newInbox(0), protocol.Seq(0)
	for range 2 {
		for _, size := range []int{windowBytes - 1, journal.RecordHeaderSize + journal.MaxPayload} {
			seq++
			require.NoError(t, i.put(encodeRecord(seq, size-journal.RecordHeaderSize), false))
		}
	}
	for range 3 {
		seq++
		if err := i.put(encodeRecord(seq, journal.MaxPayload), false); err != nil {
			return
		}
	}
	require.FailNow(t, "the inbox is unbounded")
}

// However records are split or duplicated, the syncer and the downstream standby receive each exactly once, in order.
func TestInbox_DeliversEachRecordOnceInOrder(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	for range 200 {
		lastSeq := protocol.Seq(rng.IntN(5))
		i, end := newInbox(lastSeq), lastSeq
		for range 1 + rng.IntN(6) {
			first := end + 1 - min(protocol.Seq(rng.IntN(4)), end-lastSeq)
			last := first + protocol.Seq(rng.IntN(4))
			require.NoError(t, i.put(encodeRecords(first, last), true))
			end = max(end, last)
		}
		require.Equal(t, end, i.last())
		for first := lastSeq + 1; first <= end; first++ {
			chunks, appended, err := i.chunksFrom(first)
			require.NoError(t, err)
			require.Nil(t, appended)
			last := chunks[len(chunks)-1].last
			require.Equal(t, encodeRecords(first, last), joinChunks(chunks))
		}
		require.Equal(t, encodeRecords(lastSeq+1, end), i.dequeue(0))
		_, _, err := i.chunksFrom(lastSeq)
		require.ErrorIs(t, err, errNotBuffered)
	}
}

func TestInbox_SignalsNewRecords(t *testing.T) {
	i := newInbox(2)
	_, appended, err := i.chunksFrom(3)
	require.NoError(t, err)
	require.NoError(t, i.put(encodeRecords(3, 4), true))
	<-appended
	chunks, _, err := i.chunksFrom(3)
	require.NoError(t, err)
	require.Equal(t, encodeRecords(3, 4), joinChunks(chunks))
	_, appended, err = i.chunksFrom(5)
	require.NoError(t, err)
	i.close()
	<-appended
	_, _, err = i.chunksFrom(5)
	require.ErrorIs(t, err, errInboxClosed)
	require.Nil(t, i.dequeue(0))
}

func TestInbox_RejectsGap(t *testing.T) {
	i := newInbox(0)
	require.NoError(t, i.put(encodeRecords(1, 4), true))
	require.ErrorIs(t, i.put(encodeRecords(6, 7), true), errGap)
	require.EqualValues(t, 4, i.last())
}

// Records are buffered only while there may be a downstream standby, which never sees a gap.
func TestInbox_BuffersOnlyForRelay(t *testing.T) {
	i := newInbox(0)
	require.NoError(t, i.put(encodeRecords(1, 2), true))
	require.NoError(t, i.put(encodeRecords(3, 4), false))
	require.NoError(t, i.put(encodeRecords(5, 6), true))
	for seq := protocol.Seq(1); seq < 5; seq++ {
		_, _, err := i.chunksFrom(seq)
		require.ErrorIs(t, err, errNotBuffered)
	}
	remove := i.addRelay()
	require.NoError(t, i.put(encodeRecords(7, 7), false))
	chunks, _, err := i.chunksFrom(5)
	require.NoError(t, err)
	require.Equal(t, encodeRecords(5, 7), joinChunks(chunks))
	remove()
	require.NoError(t, i.put(encodeRecords(8, 8), false))
	require.Zero(t, i.recent.retainedBytes)
}

func TestInbox_EvictsOldestRecords(t *testing.T) {
	i := newInbox(0)
	for seq := protocol.Seq(1); seq <= 4; seq++ {
		require.NoError(t, i.put(encodeRecord(seq, recentBytes/2), true))
	}
	_, _, err := i.chunksFrom(1)
	require.ErrorIs(t, err, errNotBuffered)
	require.LessOrEqual(t, i.recent.retainedBytes, int64(recentBytes))
}

func TestInbox_RejectsMalformedRecords(t *testing.T) {
	i := newInbox(0)
	records := encodeRecords(1, 3)
	require.ErrorIs(t, i.put(records[:len(records)-1], true), journal.ErrShortRecord)
	require.ErrorContains(t, i.put(nil, true), "no records")
	require.Zero(t, i.last())
}

// An upstream standby does not know how much data is waiting for the local disk.
func TestInbox_AppliesBackpressure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		i := newInbox(0)
		require.NoError(t, i.put(encodeRecord(1, windowBytes), true))
		ready := make(chan struct{})
		go func() { i.awaitCapacity(); close(ready) }()
		synctest.Wait()
		select {
		case <-ready:
			require.FailNow(t, "awaitCapacity returned on a full inbox")
		default:
		}
		i.dequeue(0)
		<-ready
		require.NoError(t, i.put(encodeRecord(2, windowBytes), true))
		i.close()
		i.awaitCapacity()
	})
}

func FuzzInboxPut(f *testing.F) {
	f.Add(encodeRecords(1, 3))
	f.Add(encodeRecords(7, 7)[:journal.BatchHeaderSize])
	f.Fuzz(func(t *testing.T, b []byte) {
		first, last, err := journal.SeqRange(b)
		if err != nil || first == 0 {
			require.Error(t, newInbox(0).put(b, true))
			return
		}
		i := newInbox(first - 1)
		require.NoError(t, i.put(b, true))
		require.Equal(t, last, i.last())
		chunks, _, err := i.chunksFrom(first)
		require.NoError(t, err)
		require.Equal(t, b, joinChunks(chunks))
	})
}
