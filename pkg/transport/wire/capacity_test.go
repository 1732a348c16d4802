package wire

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestMapSize_ReportsTightestLimit(t *testing.T) {
	primary := Budget{"a", Capacity{Node: "app1", Limit: 1000, Used: 500}}
	equal := Budget{"b", Capacity{Node: "app2", Limit: 1000, Used: 500}}
	busier := Budget{"b", Capacity{Node: "app2", Limit: 2000, Used: 1501}}
	nonmember := Budget{"c", Capacity{Node: "app3", Limit: 10, Used: 10}}

	for name, test := range map[string]struct {
		maxBytes int64
		budgets  []Budget
		want     Capacity
	}{
		"no limit":        {},
		"equal members":   {0, []Budget{primary, equal}, primary.Capacity},
		"busier standby":  {0, []Budget{primary, busier}, busier.Capacity},
		"nonmember":       {0, []Budget{primary, nonmember}, primary.Capacity},
		"tight max-bytes": {600, []Budget{primary}, Capacity{Limit: 600, Used: 100, Cached: 30}},
		"loose max-bytes": {601, []Budget{primary}, primary.Capacity},
	} {
		hb := Heartbeat{
			Budgets: test.budgets,
			Maps:    []protocol.MapReport{{Map: 1, Bytes: 100, CachedBytes: 30, MaxBytes: test.maxBytes}},
		}

		size := hb.MapSize(protocol.MapConfig{Map: 1, Members: []protocol.UUID{"a", "b"}})
		require.Equal(t, test.want, size.Capacity, name)
	}
}
