package store

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

func TestEvents_AreStoredOnlyIfTheyCanBeSent(t *testing.T) {
	for _, test := range []struct {
		setting string
		want    []string
	}{
		{"AE", []string{"ab", "", "moved", "c"}},
		{"xE", nil},
		{"A", nil},
	} {
		p := newClockedPair(t)
		p.write(put(redisformat.NotificationsKey, test.setting))
		start := p.primary.Revision()

		p.write(withEvents(kv.Op{Kind: kv.OpPut, Key: "k", TTL: time.Minute}, "ab"), put("plain", ""))
		p.write(withEvents(kv.Op{Kind: kv.OpPut, Key: "k", TTL: time.Hour, KeepValue: true}, "moved"))
		p.write(withEvents(kv.Op{Kind: kv.OpDelete, Key: "k"}, "c"))

		require.Equal(t, encode(t, p.primary.ReadView()), encode(t, reload(t, p.standby).ReadView()))
		require.Equal(t, test.want != nil, p.standby.usesLevel4, "older releases must read the snapshot")
		for _, m := range []*Map{p.primary, p.standby, reload(t, p.standby)} {
			require.Equal(t, test.want, redisEventsSince(t, m, start, true), "%+v", test)
			require.Empty(t, redisEventsSince(t, m, start, false), "an older proxy could not decode them")
		}
	}
}

func redisEventsSince(t *testing.T, m *Map, after kv.Revision, asks bool) (all []string) {
	request := kv.WatchRequest{End: kv.NoEnd, After: after, Summary: true, RedisEvents: asks}
	events, err := m.ReadView().Watch(&request, 100, new([]*Run))
	require.NoError(t, err)

	for _, e := range events.Items {
		all = append(all, e.RedisEvents...)
	}
	return all
}

func TestSummaryWatch_SkipsLargeFlush(t *testing.T) {
	m := NewMap()
	for i := range 3 * partChanges {
		write(t, m, put(fmt.Sprint("k", i), ""))
	}
	start := m.Revision()
	write(t, m, redisformat.FlushAllOps()...)
	write(t, m, put("later", ""))

	require.Equal(t, "later", changesSince(t, m, start, true)[0].Key)
	require.Len(t, changesSince(t, m, start, false), partChanges)
}

func withEvents(op kv.Op, events string) kv.Op {
	op.SetEvents(events)
	return op
}
