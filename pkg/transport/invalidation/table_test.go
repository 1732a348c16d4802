package invalidation_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memshm"
	"understudy.example/pkg/transport/invalidation"
)

func newTable(t *testing.T, memory invalidation.SharedMemory) (writer, reader *invalidation.Table) {
	writer, err := invalidation.Create(memory, "app1")
	require.NoError(t, err)
	reader, err = invalidation.Open(memory, writer.Address())
	require.NoError(t, err)
	return writer, reader
}

func TestTable_SlotsOnlyRise(t *testing.T) {
	writer, reader := newTable(t, new(memshm.Memory))
	writer.Invalidate("k", 5)
	writer.Invalidate("k", 3)
	require.True(t, reader.ChangedAfter("k", 4))
	require.False(t, reader.ChangedAfter("k", 5))

	collisions := 0
	for i := range 1000 {
		if reader.ChangedAfter(fmt.Sprint(i), 0) {
			collisions++
		}
	}
	require.Less(t, collisions, 10)

	writer.Invalidate("", 7)
	require.True(t, reader.ChangedAfter("other", 6))
	require.False(t, reader.ChangedAfter("other", 7))
}

// A reader may have loaded the validity just before its withdrawal, and loads the other fields next.
func TestTable_WithdrawalKeepsClock(t *testing.T) {
	writer, reader := newTable(t, new(memshm.Memory))
	writer.Publish(invalidation.State{ValidUntil: 1, ClockAtBoot: -2, Revision: 3})
	writer.Publish(invalidation.State{})
	require.Equal(t, invalidation.State{ClockAtBoot: -2, Revision: 3}, reader.State())
}

func TestTable_CoversChangesBeforeItsCreation(t *testing.T) {
	var reporter invalidation.Reporter
	reporter.Report("uncommitted", 5)
	writer, reader := newTable(t, new(memshm.Memory))
	reporter.SetTable(writer)
	require.True(t, reader.ChangedAfter("uncommitted", 4))

	reporter.Report("later", 6)
	require.True(t, reader.ChangedAfter("later", 5))
}

func TestOpen_DetachesSegmentWithOtherToken(t *testing.T) {
	memory := new(memshm.Memory)
	segment, err := memory.Create()
	require.NoError(t, err)

	_, err = invalidation.Open(memory, invalidation.Address{Segment: segment.ID, Token: 1})
	require.ErrorIs(t, err, invalidation.ErrForeignSegment)
	require.EqualValues(t, 1, memory.Attachments.Load())
}
