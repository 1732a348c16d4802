package kv

import (
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

// An event is split and reassembled from overlapping parts.
func TestEvent_SplitAndReassemble(t *testing.T) {
	whole := Event{Revision: 9}
	for i := range 10 {
		e := &Entry{Key: strconv.Itoa(i), Mod: 9}
		whole.Entries, whole.Before = append(whole.Entries, e), append(whole.Before, &Entry{Key: e.Key, Value: "before", Version: 1})
	}
	for quota := range 1000 {
		w := WatchRequest{After: 7}
		require.False(t, w.Advance(&Event{Revision: 7}), "nothing new")
		require.True(t, w.Advance(&Event{Revision: 8}), "progress")
		var got Event
		for remaining := whole; len(remaining.Entries) > 0; {
			part, rest := remaining.Split(quota)
			require.Equal(t, len(rest.Entries) > 0, part.Partial)
			duplicate := part
			require.True(t, w.Advance(&part))
			require.False(t, w.Advance(&duplicate), "nothing new")
			got.Entries, got.Before = append(got.Entries, part.Entries...), append(got.Before, part.Before...)
			resent := whole // as if resent by another replica
			if part.Partial && w.Advance(&resent) {
				got.Entries, got.Before = append(got.Entries, resent.Entries...), append(got.Before, resent.Before...)
				break
			}
			remaining = rest
		}
		require.Equal(t, WatchRequest{After: 9}, w)
		require.Equal(t, whole.Entries, got.Entries)
		require.Equal(t, whole.Before, got.Before)
	}
}
