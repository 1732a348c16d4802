package collection

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// withBacklogs adds groups to a stream from [store.filled]. Group i has received i+1 entries, of which i%10 are pending.
func withBacklogs(c *Collection, groups int) *Collection {
	for i := range groups {
		g := Group{Stream: Stream{c}, Name: fmt.Sprintf("%03d", i)}
		g.SetLastID(StreamID{7, uint64(i)})
		for j := range i % 10 {
			g.Deliver(Delivery{ID: StreamID{7, uint64(j)}, Consumer: "worker", Count: 1})
		}
	}
	return c
}

func TestPreviewGroups_ShowsBacklogsWithinLimits(t *testing.T) {
	for name, test := range map[string]struct {
		geometry                         Geometry
		length, entryBytes, groups, want int
	}{
		"no groups":       {DefaultGeometry, 1, 1, 0, 0},
		"no entries":      {DefaultGeometry, 0, 1, 3, 3},
		"deep trees":      {TinyGeometry, 20, 1, 22, 22},
		"below the limit": {DefaultGeometry, 200, 1, 99, 99},
		"at the limit":    {DefaultGeometry, 200, 1, 100, 100},
		"above the limit": {DefaultGeometry, 200, 1, 101, 100},
		"large entries":   {DefaultGeometry, 6, 1_200_000, 6, 4},
	} {
		t.Run(name, func(t *testing.T) {
			s := newStore(t, test.geometry)
			s.commit(withBacklogs(s.filled(TypeStream, test.length, strings.Repeat("x", test.entryBytes)), test.groups))
			r, err := NewReader(testKey, s.values[testKey], 1, func(key string, _ kv.Revision) (string, error) { return s.values[key], nil })
			require.NoError(t, err)
			_, err = r.Preview()
			require.NoError(t, err)

			groups, hasMore, err := r.Groups()
			require.NoError(t, err)
			require.Len(t, groups, test.want)
			require.Equal(t, test.want < test.groups, hasMore)
			for i, g := range groups {
				name := Excerpt{Text: fmt.Sprintf("%03d", i), Size: 3}
				require.Equal(t, GroupPreview{Name: name, Lag: max(test.length-i-1, 0), Pending: i % 10}, g)
			}
		})
	}
}

func TestPreviewGroups_ReportsMissingPage(t *testing.T) {
	root := withBacklogs(newStore(t, TinyGeometry).filled(TypeStream, 0, ""), 20).Encode(testKey, TinyGeometry, 1).Root
	r, err := NewReader(testKey, root, 1, func(string, kv.Revision) (string, error) { return "", nil })
	require.NoError(t, err)

	_, _, err = r.Groups()
	require.ErrorIs(t, err, ErrCorrupt)
}
