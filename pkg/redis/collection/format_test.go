package collection

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

var allTypes = []Type{TypeList, TypeHash, TypeSet, TypeSortedSet, TypeStream}

// sample returns a collection with fixed contents.
func sample(s *store, t Type) *Collection {
	c := s.open(&Collection{id: 0x0123456789abcdef, kind: t})
	for i := range 7 {
		addSample(c, i)
	}
	return c
}

func addSample(c *Collection, i int) {
	switch name := strings.Repeat("long ", i) + fmt.Sprint(i); c.kind {
	case TypeList:
		List{c}.Insert(c.Len(), name)
	case TypeHash:
		Hash{c}.Set(name, "\x00\xff")
	case TypeSet:
		Hash{c}.Set(name, "")
	case TypeSortedSet:
		SortedSet{c}.Set(Member{name, 1.5 - float64(i)})
	case TypeStream:
		Stream{c}.Add(StreamEntry{StreamID{1000, uint64(i)}, []string{name, "value"}})
	case TypeString:
	}
}

// contents returns everything that c stores, except its ID and the shape of its trees.
func contents(c *Collection) []any {
	all := []any{c.kind, c.additions, c.lastID}
	for _, t := range c.trees() {
		all = append(all, slices.Collect(t.scan(c.Whole(), 0)))
	}
	return all
}

// The files have keys that version 1 of the format has stored. They must never change, so there is no flag to update them.
func TestFormat_MatchesGoldenFiles(t *testing.T) {
	for _, kind := range allTypes {
		for shape, geometry := range map[string]Geometry{"inline": DefaultGeometry, "paged": TinyGeometry} {
			text, err := os.ReadFile(fmt.Sprintf("testdata/%v-%s.json", kind, shape))
			require.NoError(t, err)
			var values map[string][]byte
			require.NoError(t, json.Unmarshal(text, &values))

			golden, current := newStore(t, geometry), newStore(t, geometry)
			for key, value := range values {
				golden.values[key] = string(value)
			}
			require.Equal(t, sample(current, kind).id, golden.load().id)
			require.Equal(t, contents(golden.load()), contents(current.commit(sample(current, kind))), "%v %s", kind, shape)

			if shape == "inline" { // Pages have random names.
				require.Equal(t, golden.values, current.values)
			}
		}
	}
}

func TestDecode_AcceptsOnlyRootOfItsKey(t *testing.T) {
	root := sample(newStore(t, DefaultGeometry), TypeList).Encode(testKey, DefaultGeometry, 1).Root
	requireString := func(key, stored, want string) {
		v, err := Decode(key, stored)
		require.NoError(t, err)
		require.Equal(t, Value{Text: want}, v)
	}

	requireString("copy", root, root)
	requireString(testKey, root+"x", root+"x")
	require.Equal(t, root, EncodeString("copy", root))

	escaped := EncodeString(testKey, root)
	requireString(testKey, escaped, root)
	requireString(testKey, EncodeString(testKey, escaped), escaped)

	later := []byte(root)
	later[versionOffset] = redisformat.ExtendedVersion + 1
	_, err := Decode(testKey, seal(testKey, later))
	require.ErrorIs(t, err, ErrVersion)
}

func TestCheckWrites_ProtectsInternalKeys(t *testing.T) {
	deletePrefix := func(prefix string) kv.Op { return kv.Op{Kind: kv.OpDelete, Key: prefix, End: kv.PrefixEnd(prefix)} }
	for op, isAllowed := range map[kv.Op]bool{
		{Kind: kv.OpPut, Key: "understudy-redis/db1/key/a"}:     true,
		{Kind: kv.OpRange, Key: "understudy-redis/db0/owner/1"}: true,
		{Kind: kv.OpPut, Key: "understudy-redis/db0/owner/1"}:   false,
		{Kind: kv.OpPut, Key: "understudy-redis/db0/key/a"}:     false,

		deletePrefix(""):                          true,
		deletePrefix("user/"):                     true,
		deletePrefix("understudy-redis/db1/key/"): true,
		deletePrefix("understudy-redis/db1/"):     false,
		deletePrefix("under"):                     false,
	} {
		err := checkWrites(&kv.Txn{Else: []kv.Op{{Kind: kv.OpTxn, Txn: &kv.Txn{Then: []kv.Op{op}}}}})
		require.Equal(t, isAllowed, err == nil, op.Key)
	}
}

// FuzzDecode forges roots with a valid checksum. Whatever decodes must be usable.
func FuzzDecode(f *testing.F) {
	for _, kind := range allTypes {
		for _, inlineBytes := range []int{0, 1000} {
			s := newStore(f, Geometry{PageEntries: 4, PageBytes: 48, InlineBytes: inlineBytes})
			s.commit(sample(s, kind))
			for _, key := range slices.Sorted(maps.Keys(s.values)) {
				f.Add([]byte(s.values[key]))
			}
		}
	}

	for _, entries := range []int{0, 7} {
		s := newStore(f, Geometry{PageEntries: 4, PageBytes: 48, InlineBytes: 1000})
		c := sampleGroup(s).Stream.Collection
		for i := range entries {
			addSample(c, i)
		}
		f.Add([]byte(c.Encode(testKey, s.geometry, 1).Root))
	}

	f.Fuzz(func(t *testing.T, value []byte) {
		if page, err := DecodePage(string(value)); err == nil {
			require.Less(t, page.Memory(), len(value)+32<<10)
		}
		if len(value) < headerBytes {
			return
		}

		v, err := Decode(testKey, seal(testKey, slices.Clone(value)))
		if err != nil || v.Collection == nil || v.Collection.HasPages() {
			return
		}

		c := newStore(t, TinyGeometry).open(v.Collection)
		addSample(c, 3)
		if c.HasGroups() {
			useGroups(Stream{c})
		}
		scanAll(Hash{c}.Scan)
		scanAll(SortedSet{c}.Scan)
		require.Len(t, slices.Collect(Stream{c}.Range(c.Whole())), c.Len())
		SortedSet{c}.Remove(Span{To: c.Len() / 2})
		c.Encode(testKey, TinyGeometry, 1)
	})
}
