package main

import (
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestParseSettings_BucketConflicts(t *testing.T) {
	for _, flags := range []string{"", "-monitors 2 -nodes 2 -replication-factor 2", "-secure=false -maps a -topology chain -dir d"} {
		s, err := parseSettings(strings.Fields("-bucket "+flags), io.Discard)
		require.NoError(t, err, flags)
		require.Equal(t, 2, s.monitors, flags)
	}
	for _, flags := range []string{"-monitors 1", "-monitors 3", "-nodes 1", "-nodes 3", "-replication-factor 1", "-secure"} {
		_, err := parseSettings(strings.Fields(flags+" -bucket"), io.Discard)
		require.ErrorAs(t, err, new(usageError), flags)
		require.ErrorContains(t, err, "omit "+flags)
	}
}

func TestDescribeObject_ReportsInSyncChanges(t *testing.T) {
	var pair machines
	describe := func(object string) string {
		return pair.describeObject(map[string][]byte{"/votes/vote-1": []byte(object), "/votes/test-m1": []byte("RANDOM")})
	}
	require.Empty(t, describe(`{"in_sync":[]}`))
	require.Equal(t, `tiebreaker object: {"in_sync":["m1","m2"],"index":4}`, describe(`{"in_sync":["m1","m2"],"index":4}`))
	require.Empty(t, describe(`{"in_sync":["m1","m2"],"index":5}`))
	require.Contains(t, describe(`{"in_sync":["m2"],"index":5}`), `["m2"]`)
}

func TestSuggestKills_OnlyWhileFaultTolerant(t *testing.T) {
	both := []string{"app1", "app2"}
	status := wire.Cluster{
		Leader:   "m1",
		Monitors: []wire.MonitorStatus{{Name: "m1", Reachable: true}, {Name: "m2", Reachable: true}},
		Maps:     []wire.MapStatus{{Primary: "app1", Serving: true, InSync: both, Members: both, Failover: wire.FailoverStatus{Possible: true}}},
		Nodes:    []wire.NodeStatus{{Name: "app1", State: protocol.StatePrimary}, {Name: "app2", State: protocol.StateStandby}},
	}
	processes := []cluster.ProcessInfo{{Name: "m1", PID: 11}, {Name: "m2", PID: 12}, {Name: "app1", PID: 13}, {Name: "app2", PID: 14}}
	var pair machines
	require.Contains(t, pair.suggestKills(status, processes),
		"\n    kill -9 11 13   # the machine of m1 and app1\n    kill -9 12 14   # the machine of m2 and app2")
	require.Empty(t, pair.suggestKills(status, processes), "nothing changed")
	processes[1].PID = 0
	require.Empty(t, pair.suggestKills(status, processes), "m2 exited after the status was read")
	processes[1].PID, status.Monitors[1].WitnessFault = 15, "m2 is missing from the object"
	require.Empty(t, pair.suggestKills(status, processes))
	status.Monitors[1].WitnessFault = ""
	require.Contains(t, pair.suggestKills(status, processes), "kill -9 15 14 ")
}
