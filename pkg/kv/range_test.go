package kv

import (
	"context"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

// fakePages serves a range in pages of up to three keys, and records the requests.
type fakePages struct {
	keys     int
	requests []RangeRequest
	freed    int
}

func (f *fakePages) read(_ context.Context, r *RangeRequest) (*RangeResult, error) {
	f.requests = append(f.requests, *r)
	res := &RangeResult{Node: "app1", Revision: 7, Free: func() { f.freed++ }}
	for i := range f.keys {
		if key := strconv.Itoa(i); Covers(r.Key, r.End, key) {
			res.More = len(res.Entries) == 3 || (r.Limit > 0 && len(res.Entries) == r.Limit)
			if res.More {
				break
			}
			res.Entries = append(res.Entries, &Entry{Key: key})
		}
	}
	res.SetPageReader(r, f.read)
	return res, nil
}

func TestRangeResult_Paginates(t *testing.T) {
	for _, tc := range []struct {
		keys, limit, got, pages int
		more                    bool
	}{
		{0, 0, 0, 1, false},
		{2, 0, 2, 1, false},
		{3, 0, 3, 1, false},
		{4, 0, 4, 2, false},
		{9, 0, 9, 3, false},
		{9, 2, 2, 1, true},
		{9, 3, 3, 1, true},
		{9, 4, 4, 2, true},
		{9, 8, 8, 3, true},
		{9, 9, 9, 3, false},
		{4, 10, 4, 2, false},
	} {
		pages := &fakePages{keys: tc.keys}
		res, err := pages.read(t.Context(), &RangeRequest{End: NoEnd, Limit: tc.limit})
		require.NoError(t, err)
		got := 0
		for {
			last := len(res.Entries) == 0 && res.Last()
			entries, err := res.Next(t.Context())
			require.NoError(t, err)
			if len(entries) == 0 {
				break
			}
			require.False(t, last, "%+v", tc)
			for _, e := range entries {
				require.Equal(t, strconv.Itoa(got), e.Key)
				got++
			}
		}
		require.True(t, res.Last())
		res.Close()
		require.Equal(t, tc.got, got, "%+v", tc)
		require.Equal(t, tc.more, res.More, "%+v", tc)
		require.Len(t, pages.requests, tc.pages, "%+v", tc)
		require.Equal(t, tc.pages, pages.freed, "%+v", tc)
		for _, r := range pages.requests[1:] {
			require.Equal(t, RangeRequest{Key: r.Key, End: NoEnd, Limit: r.Limit, Consistency: Session, MinRevision: 7, At: 7, Node: "app1"}, r)
		}
	}
}

func TestReadRequests_Check(t *testing.T) {
	require.NoError(t, (&RangeRequest{Key: "a", Limit: 1, Consistency: Stale}).Check())
	require.Error(t, (&RangeRequest{Key: "a", Limit: -1}).Check())
	require.Error(t, (&RangeRequest{Key: "a", Consistency: Recent + 1}).Check())
	require.Error(t, (&RangeRequest{}).Check())
	require.NoError(t, (&WatchRequest{End: NoEnd}).Check())
	require.Error(t, (&WatchRequest{Key: "b", End: "a"}).Check())
}
