package collection

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/testkit/testsize"
)

const testKey = "key"

// store is a map with one collection, and its [Source].
type store struct {
	t        testing.TB
	geometry Geometry
	values   map[string]string
	cache    map[PageName]*Page
	fetches  int
	steps    int
}

func newStore(t testing.TB, g Geometry) *store {
	return &store{t: t, geometry: g, values: map[string]string{}, cache: map[PageName]*Page{}}
}

func (s *store) Cached(ref Ref) *Page { return s.cache[ref.Name] }

func (s *store) Charge(int) {}

func (s *store) BeginOverflow(int) {}

func (s *store) Spend(steps int) { s.steps += steps }

func (s *store) Fetch(refs []Ref) *Page {
	s.fetches++
	for _, ref := range refs {
		page, err := DecodePage(s.values[Scope{Folder: redisformat.FolderOf(testKey), ID: ref.ID}.PageKey(ref.Name)])
		if err != nil || !ref.Matches(page) {
			require.FailNow(s.t, "missing or corrupt page", "%v: %v", ref, err)
		}
		s.cache[ref.Name] = page
	}
	return s.cache[refs[0].Name]
}

func (s *store) open(c *Collection) *Collection { return c.Open(s, s.geometry) }

// load decodes the collection, and requires that exactly its pages are stored. The cache is empty afterwards.
func (s *store) load() *Collection {
	v, err := Decode(testKey, s.values[testKey])
	require.NoError(s.t, err)
	c := v.Collection

	keys := 1
	for refs := c.Refs(); len(refs) > 0; keys++ {
		refs = append(refs[1:], s.Fetch(refs[:1]).Refs(c.id)...)
	}
	if c.HasPages() {
		require.Equal(s.t, testKey, s.values[Scope{Folder: redisformat.FolderOf(testKey), ID: c.id}.OwnerKey()])
		keys++
	}
	require.Len(s.t, s.values, keys)

	clear(s.cache)
	s.fetches = 0
	return s.open(c)
}

func (s *store) commit(c *Collection) *Collection {
	change := c.Encode(testKey, s.geometry, 1)
	for _, op := range change.Ops {
		if op.Kind == kv.OpPut {
			s.values[op.Key] = op.Value
		} else {
			maps.DeleteFunc(s.values, func(key, _ string) bool { return kv.Covers(op.Key, op.End, key) })
		}
	}

	for i, value := range change.Pages {
		s.values[change.Scope.PageKey(change.Name(i))] = value
	}
	s.values[testKey] = change.Root
	return s.load()
}

// testAgainstModel applies random steps to a collection and to a slice of its elements. It discards or commits some of them.
func testAgainstModel[T comparable](t *testing.T, kind Type, step func(*rand.Rand, *Collection, []T) []T, read func(*Collection) []T) {
	for seed := range testsize.Choose[uint64](t, 2, 10) {
		random := rand.New(rand.NewPCG(seed, 0))
		s := newStore(t, []Geometry{TinyGeometry, {PageEntries: 8, PageBytes: 300, InlineBytes: 600}}[seed%2])

		current := New(kind)
		var model []T
		for range 600 {
			next := s.open(current)
			nextModel := step(random, next, step(random, next, slices.Clone(model)))
			require.True(t, slices.Equal(nextModel, read(next)), "seed %d", seed)
			requireValidTrees(t, next)

			switch n := random.IntN(8); {
			case n == 0:
			case n < 3 && next.Len() > 0:
				current, model = s.commit(next), nextModel
			default:
				current, model = next, nextModel
			}
		}
	}
}

// randomName returns one of a few hundred names, some with a long common prefix.
func randomName(random *rand.Rand) string {
	return strings.Repeat("x", random.IntN(4)/3*70) + fmt.Sprint(random.IntN(150))
}

// randomSpan returns a span that is usually short.
func randomSpan(random *rand.Rand, length int) Span {
	if random.IntN(200) == 0 {
		return Span{To: length}
	}

	from := random.IntN(length + 1)
	most := 2 + random.IntN(50)/49*length
	return Span{From: from, To: min(length, from+random.IntN(most)), Reverse: random.IntN(2) == 0}
}

func TestList_MatchesModel(t *testing.T) {
	step := func(random *rand.Rand, c *Collection, model []string) []string {
		l, s, name := List{c}, randomSpan(random, len(model)), randomName(random)
		got := slices.Collect(l.Range(s))
		if s.Reverse {
			slices.Reverse(got)
		}
		require.True(t, slices.Equal(model[s.From:s.To], got))

		switch n := random.IntN(6); {
		case random.IntN(40) == 0:
			names := distinctNames(random, random.IntN(30))
			l.Append(names)
			return append(model, names...)
		case n < 3:
			index := []int{0, s.From, len(model)}[n]
			l.Insert(index, name)
			return slices.Insert(model, index, name)
		case n == 3 && s.Len() > 0:
			l.Set(s.From, name)
			return slices.Replace(model, s.From, s.From+1, name)
		}
		l.Remove(s)
		return slices.Delete(model, s.From, s.To)
	}
	testAgainstModel(t, TypeList, step, func(c *Collection) []string { return slices.Collect(List{c}.Range(c.Whole())) })
}

func scanAll[T any](scan func(cursor uint64, count int) ([]T, uint64)) []T {
	all, cursor := scan(0, 7)
	for cursor != 0 {
		var part []T
		part, cursor = scan(cursor, 7)
		all = append(all, part...)
	}
	return all
}

func TestHash_MatchesModel(t *testing.T) {
	step := func(random *rand.Rand, c *Collection, model []Field) []Field {
		h, f := Hash{c}, Field{Name: randomName(random), Value: randomName(random), Sequence: c.additions}
		i := slices.IndexFunc(model, func(other Field) bool { return other.Name == f.Name })
		switch {
		case i < 0:
			require.False(t, h.Delete(f.Name))
			require.True(t, h.Set(f.Name, f.Value))
			return append(model, f)
		case random.IntN(4) == 0:
			require.False(t, h.Set(f.Name, f.Value))
			model[i].Value = f.Value
			return model
		}
		require.True(t, h.Delete(f.Name))
		return slices.Delete(model, i, i+1)
	}

	testAgainstModel(t, TypeHash, step, func(c *Collection) []Field {
		return slices.SortedFunc(slices.Values(scanAll(Hash{c}.Scan)), func(a, b Field) int { return cmp.Compare(a.Sequence, b.Sequence) })
	})
}

func TestSortedSet_MatchesModel(t *testing.T) {
	compare := func(a, b Member) int { return cmp.Or(cmp.Compare(a.Score, b.Score), cmp.Compare(a.Name, b.Name)) }
	step := func(random *rand.Rand, c *Collection, model []Member) []Member {
		z, m := SortedSet{c}, Member{randomName(random), float64(random.IntN(7)-3) / 2}
		if random.IntN(2) == 0 {
			s := randomSpan(random, len(model))
			z.Remove(s)
			return slices.Delete(model, s.From, s.To)
		}

		z.Set(m)
		model = slices.DeleteFunc(model, func(other Member) bool { return other.Name == m.Name })
		rank, _ := slices.BinarySearchFunc(model, m, compare)
		require.Equal(t, rank, z.Rank(m))
		return slices.Insert(model, rank, m)
	}

	testAgainstModel(t, TypeSortedSet, step, func(c *Collection) []Member {
		ordered := slices.Collect(SortedSet{c}.Range(c.Whole()))
		require.True(t, slices.Equal(ordered, slices.SortedFunc(slices.Values(scanAll(SortedSet{c}.Scan)), compare)))
		return ordered
	})
}

func TestList_ReadsFewPages(t *testing.T) {
	s := newStore(t, DefaultGeometry)
	l := List{s.open(New(TypeList))}
	for i := range 20_000 {
		l.Insert(i, "job")
	}
	l = List{s.commit(l.Collection)}

	// Both ends are in the root.
	l.Insert(l.Len(), "job")
	l.Remove(Span{To: 1})
	require.Zero(t, s.fetches)
	require.Empty(t, l.Encode(testKey, s.geometry, 1).Pages)

	l.Remove(Span{To: 19_000})
	maps.DeleteFunc(s.cache, func(_ PageName, p *Page) bool { return p.height > 0 })
	require.Len(t, s.cache, 1, "a trim must not read the leaves that it drops")
	require.Equal(t, 1000, s.commit(l.Collection).Len())
}

func TestHash_ReadsPagesOfManyFieldsTogether(t *testing.T) {
	s := newStore(t, DefaultGeometry)
	h := Hash{s.open(New(TypeHash))}
	var names []string
	for i := range 10_000 {
		names = append(names, fmt.Sprint(i))
		h.Set(names[i], "value")
	}

	h = Hash{s.commit(h.Collection)}
	for _, name := range h.Each(names[:200]) {
		require.True(t, h.Delete(name))
	}
	require.Equal(t, 2, s.fetches)
}
