package proxy

import (
	"maps"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/server"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/wire"
)

// meteredServer plays a Redis server whose totals are measured at every report.
type meteredServer struct {
	meter  *trafficMeter
	now    time.Time
	totals server.Counters
}

func newMeteredServer() *meteredServer {
	totals := server.Counters{ByCommand: map[string]server.CommandCounts{}, Errors: map[string]int64{}}
	return &meteredServer{meter: newTrafficMeter(time.Time{}), totals: totals}
}

func (s *meteredServer) call(name string, n int64) {
	s.totals.Commands += n
	s.totals.ByCommand[name] = server.CommandCounts{Calls: s.totals.ByCommand[name].Calls + n}
}

// after returns the last report within d.
func (s *meteredServer) after(d time.Duration) (traffic wire.ProxyTraffic) {
	for range d / wire.ProxyReportInterval {
		s.now = s.now.Add(wire.ProxyReportInterval)
		snapshot := s.totals
		snapshot.Errors = maps.Clone(s.totals.Errors)
		traffic = s.meter.measure(s.now, snapshot)
	}
	return traffic
}

func TestTrafficMeter_ForgetsOldCommandsAndErrors(t *testing.T) {
	s := newMeteredServer()
	s.call("get", 51)
	s.totals.Errors["OOM"] = 3
	calls, errors := map[string]uint64{"get": 51}, map[string]uint64{"OOM": 3}

	require.Equal(t, wire.ProxyTraffic{CommandsPerSecond: 10.2, TopCommands: calls, Errors: errors}, s.after(5*time.Second))
	require.Equal(t, wire.ProxyTraffic{TopCommands: calls, Errors: errors}, s.after(55*time.Second))
	require.Empty(t, s.after(5*time.Second).TopCommands)

	require.Equal(t, errors, s.after(time.Hour-65*time.Second).Errors)
	s.totals.Errors["ERR"] = 1
	require.Equal(t, map[string]uint64{"ERR": 1}, s.after(5*time.Second).Errors)

	require.Len(t, s.meter.calls.samples, windowSteps)
	require.Len(t, s.meter.errors.samples, windowSteps)
}

func TestTrafficMeter_KeepsMostFrequentCommands(t *testing.T) {
	s := newMeteredServer()
	for i, name := range []string{"del", "get", "hget", "incr", "ping", "set"} {
		s.call(name, int64(i+1))

		traffic := s.after(wire.ProxyReportInterval)
		require.NoError(t, traffic.Check())
		require.Len(t, traffic.TopCommands, min(i+1, wire.MaxTopCommands))
		require.Contains(t, traffic.TopCommands, name)
		require.Equal(t, i < wire.MaxTopCommands, traffic.TopCommands["del"] > 0)
	}
}

// Monitors drop the names that their lists lack.
func TestProxyTraffic_KnowsEveryCommandAndCode(t *testing.T) {
	want := wire.ProxyTraffic{TopCommands: map[string]uint64{}, Errors: map[string]uint64{}}
	for _, e := range server.Commands() {
		want.TopCommands[e.Name] = 1
	}
	for _, code := range []resp.FailureCode{resp.CodeUnavailable, resp.CodeUnsupported, resp.CodeLimit, resp.CodeNoPermission, resp.CodeOutOfMemory} {
		want.Errors[string(code)] = 1
	}
	for _, reply := range []resp.ErrorReply{
		"BUSYGROUP", "BUSYKEY", "ERR", "EXECABORT", "INVALIDOBJ", "NOAUTH", "NOGROUP", "NOPROTO", "NOSCRIPT", "WRONGPASS", "WRONGTYPE", "any other",
	} {
		want.Errors[reply.Code()] = 1
	}

	got := wire.ProxyTraffic{TopCommands: maps.Clone(want.TopCommands), Errors: maps.Clone(want.Errors)}
	got.DropUnknownNames()
	require.Equal(t, want, got, "add the missing names to pkg/transport/wire/redis_names.go")
}
