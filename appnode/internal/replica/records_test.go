package replica

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

// chunkOf makes a chunk of records from..last of epoch 1.
func chunkOf(from, last protocol.Seq) chunk {
	c := chunk{first: from, last: last}
	for seq := from; seq <= last; seq++ {
		c.data = journal.AppendRecord(c.data, &journal.Record{Epoch: 1, Seq: seq, Kind: journal.Txn, Payload: make([]byte, seq)})
	}
	return c
}

// What is set aside of the journal is not applied later, wherever the records were
// received together.
func TestPendingRecordsAreCut(t *testing.T) {
	for after := protocol.Seq(2); after <= 10; after++ {
		tail, err := cutTail([]*batch{{chunk: chunkOf(3, 5)}, {chunk: chunkOf(6, 9)}}, after)
		require.NoError(t, err)
		next := protocol.Seq(3)
		for _, b := range tail {
			c := b.chunk
			require.Equal(t, next, c.first)
			require.NoError(t, journal.EachRecord(c.data, func(rec journal.Record, _ []byte) error {
				require.Equal(t, next, rec.Seq)
				next++
				return nil
			}))
			require.Equal(t, next-1, c.last)
		}
		require.Equal(t, min(after, 9), next-1)
	}
}

// Requests that keep large values make large records. What is sent at once stays within what a standby accepts.
func TestManyLargeRecordsOfSmallRequests(t *testing.T) {
	testsize.FullOnly(t)
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		var all []<-chan outcome
		for i := range 30 {
			a.write(fmt.Sprint(i), strings.Repeat("v", kv.MaxValue))
		}
		for i := range 30 {
			all = append(all, a.begin(&kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: fmt.Sprint(i), KeepValue: true}}}))
		}
		for _, done := range all {
			require.NoError(t, (<-done).err)
		}
		require.Equal(t, []string{"a", "b"}, r.desk.inSync())
		r.sameState(a, b)
	})
}
