package growth

import (
	"context"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/transport/wire"
)

const day = 24 * time.Hour

func mapOfSize(id protocol.MapID, bytes int64) wire.MapStatus {
	return wire.MapStatus{Map: id, Serving: true, Members: []string{"app1"}, Size: wire.MapSize{Keys: 1, Bytes: bytes}}
}

// recordDays returns the history of a map that has had these sizes. It is not measured on a day whose size is unknown.
func recordDays(sizes ...int64) *history {
	h := new(history)
	for i, size := range sizes {
		if size != unknown {
			h = h.record(time.Unix(0, 0).Add(time.Duration(i)*day), []wire.MapStatus{mapOfSize(1, size)})
		}
	}
	return h
}

func TestRates_FollowTrend(t *testing.T) {
	for name, test := range map[string]struct {
		sizes []int64
		want  map[protocol.MapID]int64
	}{
		"two days":        {[]int64{10, 20, 30}, map[protocol.MapID]int64{}},
		"three days":      {[]int64{10, 20, 30, 40}, map[protocol.MapID]int64{1: 10}},
		"shrinking":       {[]int64{40, 30, 20, 10}, map[protocol.MapID]int64{1: -10}},
		"after an import": {[]int64{1, 5000, 5010, 5020}, map[protocol.MapID]int64{1: 10}},
		"with an outage":  {[]int64{10, unknown, unknown, 40}, map[protocol.MapID]int64{1: 10}},
	} {
		require.Equal(t, test.want, recordDays(test.sizes...).rates, name)
	}
}

func TestRecord_KeepsSmallestSizeOfThirtyDays(t *testing.T) {
	var sizes []int64
	for size := range int64(wire.GrowthDays + 1) {
		sizes = append(sizes, 100+size)
	}
	h, today := recordDays(sizes...), time.Unix(0, 0).Add(wire.GrowthDays*day)
	require.Equal(t, sizes[1:], h.Sizes[1])

	cached, unserved := mapOfSize(1, 500), mapOfSize(1, 1)
	cached.Size.CachedBytes, unserved.Serving = 450, false
	for _, m := range []wire.MapStatus{cached, unserved, mapOfSize(1, 900)} {
		h = h.record(today, []wire.MapStatus{m})
	}
	require.EqualValues(t, 50, h.Sizes[1][wire.GrowthDays-1])

	require.Len(t, h.record(today.Add(-day), []wire.MapStatus{unserved}).Sizes[1], wire.GrowthDays-1, "the clock was set back")
	require.Empty(t, h.record(today, nil).Sizes, "the map was deleted")
}

func TestAddTo_UsesNearestLimit(t *testing.T) {
	tracker := new(Tracker)
	tracker.history.Store(&history{rates: map[protocol.MapID]int64{1: 10, 2: 30}})
	c := wire.Cluster{
		Maps:  []wire.MapStatus{mapOfSize(1, 100), mapOfSize(2, 100), mapOfSize(3, 100)},
		Nodes: []wire.NodeStatus{{Name: "app1", Memory: wire.Memory{Maps: 1100, Used: 500, Cached: 200}}},
	}
	c.Maps[0].Size.MaxBytes = 150
	tracker.AddTo(c)

	require.EqualValues(t, 5, *c.Maps[0].Growth.DaysLeft)
	require.EqualValues(t, 25, *c.Maps[1].Growth.DaysLeft, "the other map takes 50 bytes of the node's budget")
	require.Zero(t, c.Maps[2].Growth)

	tracker.history.Load().rates[2] = 0
	c.Maps[1].Growth = wire.Growth{}
	tracker.AddTo(c)
	require.Nil(t, c.Maps[1].Growth.DaysLeft, "a leak that has a limit cannot fill the node")
}

func TestTracker_ContinuesAfterRestart(t *testing.T) {
	file := filepath.Join(t.TempDir(), "growth.json")
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		status := func() wire.Cluster {
			return wire.Cluster{Leader: "m1", Maps: []wire.MapStatus{mapOfSize(1, 100+10*int64(time.Since(start)/day))}}
		}
		o := Options{Files: disk.OS(), File: file, Status: status, Log: zerolog.Nop()}
		for range 2 {
			ctx, cancel := context.WithTimeout(t.Context(), 2*day-time.Hour)
			var running sync.WaitGroup
			running.Go(func() { _ = New(o).Run(ctx) })
			running.Wait()
			cancel()
		}

		c := status()
		New(o).AddTo(c)
		require.Equal(t, wire.Growth{Daily: []int64{100, 110, 120, 130}, BytesPerDay: new(int64(10))}, c.Maps[0].Growth)

		require.NoError(t, disk.WriteFile(o.Files, "test", file, []byte("{")))
		New(o).AddTo(c)
		require.Empty(t, c.Maps[0].Growth.Daily)
	})
}
