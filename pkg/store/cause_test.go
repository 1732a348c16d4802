package store

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

// changesSince returns the entries that a watch of all keys gets after a revision.
func changesSince(t *testing.T, m *Map, after kv.Revision, summary bool) (entries []*kv.Entry) {
	request := kv.WatchRequest{End: kv.NoEnd, After: after, Summary: summary}
	events, err := m.ReadView().Metered(nil).Watch(&request, 100, new([]*Run))
	require.NoError(t, err)

	for _, e := range events.Items {
		entries = append(entries, e.Entries...)
	}
	return entries
}

func TestSummaryWatch_GetsCausesAlsoAfterSnapshot(t *testing.T) {
	m := NewMap()
	write(t, m, put("requested", "v"), put("flushed", "v"), put(db1+"key/evicted", "v"), put("understudy-redis/db2/key/flushed", "v"))
	start := m.Revision()

	// One commit has several causes.
	write(t, m, append([]kv.Op{del("requested")}, redisformat.FlushOps(0)...)...)
	write(t, m, declare(1, 1))
	evict(t, m, EvictionBudget{})
	write(t, m, redisformat.FlushAllOps()...)

	for _, replica := range []*Map{m, reload(t, m)} {
		causes := map[string]kv.Cause{}
		for _, e := range changesSince(t, replica, start, true) {
			if e.Deleted() {
				require.Zero(t, e.Create)
				causes[e.Key] = e.Cause
			}
		}
		require.Equal(t, map[string]kv.Cause{
			"requested": kv.Requested, "flushed": kv.Flushed, db1 + "key/evicted": kv.Evicted, "understudy-redis/db2/key/flushed": kv.Flushed,
		}, causes)

		// Any other watcher would take a cause for a creation revision.
		for _, e := range changesSince(t, replica, start, false) {
			require.True(t, !e.Deleted() || e.Origin() == 0, e.Key)
		}
	}
}

func TestSummaryWatch_CarriesOnlyValuesOfMessages(t *testing.T) {
	m := NewMap()
	large := strings.Repeat("x", 1<<20)
	write(t, m, put("string", large), put(db1+"page/1", large), put(redisformat.MessagePrefix+"/1", "message"))

	var values []string
	for _, e := range changesSince(t, m, kv.Empty, true) {
		values = append(values, e.Value)
	}
	require.Equal(t, []string{"", "", "message"}, values)
	require.Equal(t, large, changesSince(t, m, kv.Empty, false)[0].Value)
}
