package collection

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

// sampleGroup returns a group with one record of each kind, in a stream whose only entry was deleted.
func sampleGroup(s *store) Group {
	id := StreamID{1, 2}
	g := Group{Stream{s.open(&Collection{id: 0x0123456789abcdef, kind: TypeStream})}, "mail"}
	g.Stream.Add(StreamEntry{id, []string{"field", "value"}})

	g.SetLastID(id)
	g.SetConsumer(Consumer{Name: "ann", SeenAt: 5, ActiveAt: 6})
	g.Deliver(Delivery{ID: id, Consumer: "ann", Time: 300, Count: 3})
	g.Stream.Delete(id)
	return g
}

// The bytes follow DESIGN.md, and must never change.
func TestGroup_MatchesGoldenRoot(t *testing.T) {
	const id = "\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x02"
	golden := seal(testKey, []byte("\xffUSR\x01\x23\x45\x67\x89\xab\xcd\xef\x03\x05\x00\x00\x00\x00"+
		"\x00\x01\x02"+ // the length and the last ID
		"\x00\x00\x04"+ // an embedded leaf with four records
		"\x09c\x04mailann\x02\x05\x07"+
		"\x05gmail\x10"+id+
		"\x1ao\x04mail\x03ann"+id+"\x00"+
		"\x16p\x04mail"+id+"\x06\xac\x02\x03ann"+
		"\x01")) // the additions

	s := newStore(t, DefaultGeometry)
	g := Group{Stream{s.commit(sampleGroup(s).Stream.Collection)}, "mail"}
	require.Equal(t, golden, s.values[testKey])

	require.Equal(t, StreamID{1, 2}, g.LastID())
	require.EqualValues(t, 1, g.Stream.additions)
	require.Equal(t, []Consumer{{"ann", 5, 6}}, slices.Collect(g.Consumers()))
	require.Equal(t, []Delivery{{StreamID{1, 2}, "ann", 300, 3}}, slices.Collect(g.PendingOf("ann").Range(Span{To: 9})))

	for end := headerBytes; end < len(golden); end++ {
		_, err := Decode(testKey, seal(testKey, []byte(golden[:end])))
		require.ErrorIs(t, err, kv.ErrMalformed, "truncated to %d bytes", end)
	}
}

func TestGroup_ExtendsVersionOnlyWhileItExists(t *testing.T) {
	for size, version := range map[int]byte{1: formatVersion, 2 << 20: redisformat.OverflowVersion} {
		s := newStore(t, TinyGeometry)
		g := sampleGroup(s)
		g.Stream.Add(StreamEntry{StreamID{2, 0}, []string{"field", strings.Repeat("x", size)}})
		g.Stream = Stream{s.commit(g.Stream.Collection)}
		require.EqualValues(t, redisformat.ExtendedVersion, s.values[testKey][versionOffset])

		require.True(t, g.Destroy())
		stream := Stream{s.commit(g.Stream.Collection)}
		require.Equal(t, version, s.values[testKey][versionOffset])
		require.Len(t, stream.Get(StreamID{2, 0}).Fields[1], size)
	}
}

// The names are prefixes of each other, and the other group must stay untouched.
func TestGroup_MatchesModel(t *testing.T) {
	consumers := []string{"", "a", "ab", "\xff"}
	byID := func(a, b Delivery) int { return a.ID.Compare(b.ID) }

	step := func(random *rand.Rand, c *Collection, model []Delivery) []Delivery {
		if c.Len() == 0 {
			addSample(c, 0)
			other := Group{Stream{c}, "ga"}
			other.SetLastID(StreamID{})
			other.Deliver(Delivery{})
		}

		g := Group{Stream{c}, "g"}
		d := Delivery{StreamID{random.Uint64N(60), 0}, consumers[random.IntN(4)], random.Int64(), random.Int64N(3)}
		g.SetLastID(d.ID)
		others := slices.DeleteFunc(slices.Clone(model), func(old Delivery) bool { return old.ID == d.ID })

		switch n := random.IntN(200); {
		case n == 0:
			require.True(t, g.Destroy())
			return nil
		case n < 5:
			kept := slices.DeleteFunc(model, func(old Delivery) bool { return old.Consumer == d.Consumer })
			require.Equal(t, len(model)-len(kept), g.DeleteConsumer(d.Consumer))
			return kept
		case n < 60:
			require.Equal(t, len(others) < len(model), g.Acknowledge(d.ID))
			return others
		}
		g.Deliver(d)
		return slices.SortedFunc(slices.Values(append(others, d)), byID)
	}

	testAgainstModel(t, TypeStream, step, func(c *Collection) (owned []Delivery) {
		g := Group{Stream{c}, "g"}
		for _, name := range consumers {
			owned = slices.AppendSeq(owned, g.PendingOf(name).Range(Span{To: maxLength}))
		}
		slices.SortFunc(owned, byID)

		require.True(t, slices.Equal(owned, slices.Collect(g.Pending().Range(Span{To: maxLength}))))
		require.Equal(t, 1, Group{Stream{c}, "ga"}.Pending().Len())
		return owned
	})
}

func TestGroup_ReadsAndDropsFewPages(t *testing.T) {
	const count = 10_000
	s := newStore(t, DefaultGeometry)
	g := sampleGroup(s)
	for i := range uint64(count) {
		g.Deliver(Delivery{ID: StreamID{2, i}, Consumer: strings.Repeat("w", int(i%10))})
	}

	g.Stream = Stream{s.commit(g.Stream.Collection)}
	require.Len(t, slices.Collect(g.PendingOf("w").Range(Span{To: count})), count/10)
	require.Less(t, s.fetches, 30)

	g.Destroy()
	require.Less(t, len(g.Stream.index.dropped), count*7/100, "a commit can drop 70,000 pages, which must suffice for a million")
}

// useGroups reads and modifies the groups of a forged stream, for [FuzzDecode].
func useGroups(s Stream) {
	for _, g := range slices.Collect(s.Groups()) {
		for id := range s.IDs(g.Unread()) {
			s.Get(id)
			g.Deliver(Delivery{ID: id, Consumer: "new"})
		}

		for _, consumer := range slices.Collect(g.Consumers()) {
			owned := g.PendingOf(consumer.Name)
			for _, d := range slices.Collect(owned.Range(Span{From: owned.CountBelow(g.LastID(), false), To: owned.Len()})) {
				g.Acknowledge(d.ID)
			}
			g.DeleteConsumer(consumer.Name)
		}
		g.Destroy()
	}
}
