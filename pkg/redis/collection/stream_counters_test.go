package collection

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// streamCounters returns the additions and the greatest deleted ID, with a question mark for one that is unknown.
func streamCounters(s Stream) string {
	show := func(value any, isKnown bool) string {
		if !isKnown {
			return "?"
		}
		return fmt.Sprint(value)
	}
	return show(s.Additions()) + " " + show(s.MaxDeletedID())
}

func TestStreamCounters_AreTrueOrUnknown(t *testing.T) {
	id := func(i uint64) StreamID { return StreamID{1000, i} }
	addGroup := func(s Stream) { Group{s, "g"}.SetLastID(id(0)) }

	// These change only the entries, as 0.12.0 does.
	oldDelete := func(s Stream) { s.main.delete(id(5).key()) }
	oldTrim := func(s Stream) { s.main.remove(0, 1) }

	type step struct {
		change func(Stream)
		want   string
	}
	for name, test := range map[string]struct {
		isOld bool
		steps []step
	}{
		"new": {steps: []step{
			{func(s Stream) { s.Trim(2) }, "7 0-0"},
			{func(s Stream) { s.Delete(id(4)) }, "7 1000-4"},
			{func(s Stream) { s.Delete(id(3)) }, "7 1000-4"},
			{func(s Stream) { s.Delete(id(9)) }, "7 1000-4"},
			{addGroup, "7 1000-4"},
			{func(s Stream) { Group{s, "g"}.Destroy() }, "7 1000-4"},
			{func(s Stream) { s.SetAdditions(50) }, "50 1000-4"},
			{func(s Stream) { s.Trim(s.Len()) }, "50 1000-4"},
			{func(s Stream) { addSample(s.Collection, 7) }, "51 1000-4"},
		}},
		"deleted from by 0.12.0": {steps: []step{
			{oldDelete, "7 ?"},
			{func(s Stream) { s.Delete(id(1)) }, "7 ?"},
			{func(s Stream) { s.SetAdditions(5) }, "5 ?"}, // The outdated record would match again.
			{func(s Stream) { s.SetMaxDeletedID(id(5)) }, "5 1000-5"},
			{oldTrim, "5 ?"},
			{func(s Stream) { s.Trim(1) }, "5 ?"},
		}},
		"created by 0.12.0": {isOld: true, steps: []step{
			{func(s Stream) { s.Trim(1) }, "? ?"},
			{func(s Stream) { s.SetMaxDeletedID(id(0)) }, "? 1000-0"},
			{addGroup, "? 1000-0"},
			{func(s Stream) { s.Delete(id(2)) }, "? 1000-2"},
			{func(s Stream) { s.SetAdditions(7) }, "7 1000-2"},
		}},
	} {
		for _, geometry := range []Geometry{DefaultGeometry, TinyGeometry} {
			store := newStore(t, geometry)
			c := sample(store, TypeStream)
			if !test.isOld {
				c = store.open(New(TypeStream))
				for i := range 7 {
					addSample(c, i)
				}
			}

			for i, step := range test.steps {
				step.change(Stream{c})
				c = store.commit(c)
				require.Equal(t, step.want, streamCounters(Stream{c}), "%s, step %d", name, i)
				require.Equal(t, Stream{c}.GroupCount() > 0, c.HasGroups(), "%s, step %d", name, i)
			}
		}
	}
}

// The bytes follow DESIGN.md, and must never change.
func TestStreamCounters_MatchGoldenRoot(t *testing.T) {
	golden := seal(testKey, []byte("\xffUSR\x01\x23\x45\x67\x89\xab\xcd\xef\x03\x05\x00\x00\x00\x00"+
		"\x00\x04\x05"+ // the length and the last ID
		"\x00\x00\x02"+ // an embedded leaf with two records
		"\x01a\x00"+
		"\x01d\x03\x04\x05\x01"+
		"\x01")) // the additions

	store := newStore(t, DefaultGeometry)
	c := New(TypeStream)
	c.id = 0x0123456789abcdef
	s := Stream{store.open(c)}
	s.Add(StreamEntry{StreamID{4, 5}, []string{"field", "value"}})
	s.Delete(StreamID{4, 5})

	store.commit(s.Collection)
	require.Equal(t, golden, store.values[testKey])
}

// The records of consumers lie between the two counters, so many of them push those into different leaves.
func TestStreamCounters_ReturnToRootAfterLastGroup(t *testing.T) {
	for _, consumers := range []int{1, 100, 5000} {
		store := newStore(t, DefaultGeometry)
		c := store.open(New(TypeStream))
		for i := range 1000 {
			addSample(c, i)
		}
		Stream{c}.Delete(StreamID{1000, 4})

		g := Group{Stream{c}, "g"}
		g.SetLastID(StreamID{})
		for i := range consumers {
			g.SetConsumer(Consumer{Name: fmt.Sprint("worker", i)})
		}
		c = store.commit(c)

		require.True(t, Group{Stream{c}, "g"}.Destroy())
		c = store.commit(c)
		require.False(t, c.HasGroups(), "%d consumers", consumers)
		require.Equal(t, "1000 1000-4", streamCounters(Stream{c}))
	}
}
