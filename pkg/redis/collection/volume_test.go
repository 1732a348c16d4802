package collection

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// write is a faster [store.commit], which neither deletes nor verifies pages. It also returns an upper estimate of the
// bytes in the journal.
func (s *store) write(l List) (_ List, bytes int) {
	const perRecord, perOp = 150, 16

	change := l.Encode(testKey, s.geometry, 1)
	bytes = perRecord + len(change.Root)
	for _, op := range change.Ops {
		bytes += perOp + len(op.Key) + len(op.End) + len(op.Value)
	}
	for i, value := range change.Pages {
		key := change.Scope.PageKey(change.Name(i))
		s.values[key] = value
		bytes += perOp + len(key) + len(value)
	}

	v, err := Decode(testKey, change.Root)
	require.NoError(s.t, err)
	return List{s.open(v.Collection)}, bytes
}

// passJobs pushes and pops count jobs, with a commit for each command, and returns the mean bytes for a job.
func (s *store) passJobs(l List, job string, count int) (_ List, bytes int) {
	for range count {
		var pushed, popped int
		l.Insert(0, job)
		l, pushed = s.write(l)

		last := Span{From: l.Len() - 1, To: l.Len(), Reverse: true}
		require.True(s.t, slices.Equal([]string{job}, slices.Collect(l.Range(last))))
		l.Remove(last)
		l, popped = s.write(l)
		bytes += pushed + popped
	}
	return l, bytes / count
}

// The leaves at the ends fill and empty once in ten jobs, so each length is measured over whole cycles.
func TestList_WritesFewBytesAtEveryLength(t *testing.T) {
	testsize.FullOnly(t)
	job := strings.Repeat("j", 400)
	s := newStore(t, DefaultGeometry)
	l := List{s.open(New(TypeList))}

	for length := 1; length <= 5000; length++ {
		l.Insert(0, job)
		l, _ = s.write(l)
		if length > 100 && length%testsize.Choose(t, 7, 1) != 0 {
			continue
		}

		var bytes int
		l, bytes = s.passJobs(l, job, 10)
		require.Less(t, bytes, 12_000, "with %d waiting", length)
	}
}

// A consumer's proxy has none of the pages that a producer's proxy has written.
func TestList_ConsumerRarelyReadsPages(t *testing.T) {
	testsize.FullOnly(t)
	job := strings.Repeat("j", 400)
	for length, most := range map[int]int{10: 0, 20: 100, 30: 50, 300: 10, 5000: 10} {
		s := newStore(t, DefaultGeometry)
		l := List{s.open(New(TypeList))}
		for range length {
			l.Insert(0, job)
		}

		s.passJobs(l, job, 1000)
		require.LessOrEqual(t, s.fetches, most, "with %d waiting", length)
	}
}

func TestEncode_SpillsAboveInlineLimit(t *testing.T) {
	for kind, limit := range map[Type]int{TypeList: 4 << 10, TypeStream: 4 << 10, TypeHash: 16 << 10} {
		for _, size := range []int{limit - 1, limit, limit + 1} {
			s := newStore(t, DefaultGeometry)
			c := s.open(New(kind))
			for i := range 200 {
				c.main.insert(target{rank: i}, entry{})
			}
			c.main.replace(100, strings.Repeat("x", size-int(c.Bytes())))

			require.Equal(t, size > limit, s.commit(c).HasPages(), "%v of %d bytes", kind, size)
		}
	}
}

// addEvents appends entries like those of BullMQ, with consecutive IDs.
func addEvents(c *Collection, count int) {
	for range count {
		id := StreamID{Milliseconds: c.lastID.Milliseconds + 1}
		Stream{c}.Add(StreamEntry{ID: id, Fields: []string{"event", "active", "jobId", "12345", "prev", "waiting"}})
	}
}

// BullMQ keeps its latest 10,000 events.
func TestStream_WritesFewBytes(t *testing.T) {
	const commits = 256
	s := newStore(t, DefaultGeometry)
	c := s.open(New(TypeStream))
	addEvents(c, 10_000)
	c = s.commit(c)

	total := 0
	for range commits {
		addEvents(c, 1)
		Stream{c}.Trim(1)

		written, bytes := s.write(List{c})
		c = written.Collection
		total += bytes
	}
	require.Less(t, total/commits, 3500)
}

// The width of a node is not part of the format, so a stream's nodes may be as wide as those of a hash.
func TestStream_MixesWideAndNarrowNodes(t *testing.T) {
	s := newStore(t, DefaultGeometry)
	c := s.open(New(TypeStream))
	first := uint64(1)

	for round, count := range []int{4000, 1, 100, 300, 2000, 20} {
		if round%2 == 0 {
			c.main.shape = TypeHash
		}
		addEvents(c, count)
		Stream{c}.Trim(70)
		first += 70
		c = s.commit(c)

		entries := slices.Collect(Stream{c}.Range(c.Whole()))
		require.Len(t, entries, int(c.lastID.Milliseconds-first+1))
		for rank, e := range entries {
			require.Equal(t, first+uint64(rank), e.ID.Milliseconds)
			require.Equal(t, rank, Stream{c}.CountBelow(e.ID, false))
		}
	}
}
