package requeststats

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

const ms = time.Millisecond

// newHourAndCounter returns a Counter and an Hour that has received its initial report.
func newHourAndCounter() (*Hour, *Counter) {
	h, c := NewHour(), NewCounter()
	h.AddReport("a", 0, c.Read())
	return h, c
}

func TestCount_FormatsText(t *testing.T) {
	for want, c := range map[string]Count{
		"no requests":                                        {},
		"1 request, 1 failed, longest 1 ms":                  {1, 1, 1},
		"999 requests, 0 failed, longest 74 ms":              {999, 0, 74_000},
		"12,431 requests, 0 failed, longest 75 ms":           {12_431, 0, 74_001},
		"1,000,005 requests, 1,000 failed, longest 1,000 ms": {1_000_005, 1000, 1e6},
	} {
		require.Equal(t, want, c.Text())
	}
}

func TestCounter_KeepsMaximumPerSecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := NewCounter()
		var all sync.WaitGroup
		for i := range 100 {
			all.Go(func() { c.Add(1, time.Duration(i+1)*ms) })
		}
		all.Wait()
		time.Sleep(5 * time.Second)
		c.Add(0, 2*wire.MaxLatency)
		require.Equal(t, [6]uint32{0: 3600e6, 5: 100e3}, c.Read().LongestUS)
		time.Sleep(time.Second)
		require.Equal(t, [6]uint32{1: 3600e6}, c.Read().LongestUS)
		c.Add(0, ms) // reuses the slot of the first second
		require.Equal(t, [6]uint32{1e3, 3600e6}, c.Read().LongestUS)
		require.EqualValues(t, 100, c.Read().Failed)
	})
}

func TestHour_DeduplicatesReports(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := NewHour()
		time.Sleep(500 * ms) // offset the process's seconds from the monitor's
		c := NewCounter()
		old := c.Read()
		h.AddReport("a", 0, old)
		c.Add(2, 74*ms)
		for range 30 {
			h.AddReport("a", 10, c.Read())
			h.AddReport("a", 0, old)
			time.Sleep(100 * ms)
		}
		require.Equal(t, []Count{{12, 2, 74e3}, {}, {}, {}}, h.Summary().Steps)
	})
}

func TestHour_BackdatesLateReport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, c := newHourAndCounter()
		c.Add(0, 74*ms)
		time.Sleep(2 * time.Second)
		h.AddReport("a", 1, c.Read())
		require.Equal(t, []Count{{LongestUS: 74e3}, {}, {Requests: 1}}, h.Summary().Steps)
	})
}

func TestHour_HandlesRestarts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := NewCounter()
		c.Add(7, time.Second)
		h := NewHour()
		h.AddReport("a", 1000, c.Read())
		require.Zero(t, h.Summary().Count, "requests before the monitor started are not counted")
		h.AddReport("a", 1010, c.Read())
		time.Sleep(ms)
		c = NewCounter()
		c.Add(1, ms)
		h.AddReport("a", 5, c.Read())
		require.Equal(t, Count{16, 1, 1e3}, h.Summary().Count, "a node's restart loses nothing")
	})
}

func TestHour_SlidesWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, c := newHourAndCounter()
		c.Add(1, time.Second)
		stepsAt := map[int][2]int{0: {1, 1}, 119: {120, 1}, 120: {25, 5}, 600: {41, 15}, 1800: {61, 30}, 3599: {120, 30}, 3600: {120, 30}}
		for second := range 2*hourSeconds + 30 {
			h.AddReport("a", uint64(second+1), c.Read())
			if want, ok := stepsAt[second]; ok {
				s := h.Summary()
				require.Equal(t, want, [2]int{len(s.Steps), int(s.StepSeconds)}, second)
				require.Equal(t, second < hourSeconds, s.Failed == 1 && s.LongestUS == 1e6, second)
				require.EqualValues(t, min(second+1, hourSeconds), s.Seconds)
			}
			time.Sleep(time.Second)
		}
		require.Equal(t, Count{Requests: hourSeconds - 30}, h.Summary().Count, "the last step has just begun")
		time.Sleep(time.Hour)
		require.Zero(t, h.Summary().Count, "the window advances without reports")
	})
}

func TestHour_EvictsDepartedProcesses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := NewHour()
		for i := range 600 {
			h.AddReport(fmt.Sprint(i), 0, wire.RequestStats{})
			time.Sleep(time.Minute)
		}
		require.Len(t, h.reports, 61)
	})
}

func TestInstrument_ClassifiesFailures(t *testing.T) {
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	rejection := func(code problem.Code) error { return problem.Errorf(code, "no") }
	for _, c := range []struct {
		ctx    context.Context
		took   time.Duration
		err    error
		failed uint64
	}{
		{t.Context(), time.Second, nil, 0},
		{t.Context(), 0, rejection(problem.BadRequest), 0},
		{t.Context(), 0, rejection(problem.LeaseNotFound), 0},
		{t.Context(), 0, rejection(problem.Forbidden), 0},
		{t.Context(), 0, rejection(problem.NoPrimary), 1},
		{t.Context(), 0, rejection(problem.OutcomeUnknown), 1},
		{t.Context(), 0, rejection(problem.DiskFull), 1},
		{t.Context(), 0, rejection(problem.OutOfMemory), 1},
		{t.Context(), 0, errors.New("without a code"), 1},
		{cancelled, minCanceledWait - 1, rejection(problem.NoPrimary), 0},
		{cancelled, minCanceledWait, rejection(problem.NoPrimary), 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			calls := 0
			s := Instrument(kv.ByMap(func(protocol.MapID) (kv.Service, error) {
				time.Sleep(c.took)
				return kv.ErrorService{Err: c.err}, nil
			}), func(failed uint64, latency time.Duration) {
				calls++
				require.Equal(t, c.failed, failed, c.err)
				require.Equal(t, c.took, latency)
			})
			_, _ = s.Range(c.ctx, new(kv.RangeRequest))
			_, _ = s.Txn(c.ctx, new(kv.Txn))
			_, err := s.Lease(c.ctx, new(kv.LeaseRequest))
			require.Equal(t, c.err, err)
			require.Equal(t, 3, calls)
		})
	}
}
