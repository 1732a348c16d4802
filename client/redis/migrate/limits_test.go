package migrate

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
)

func codesOf(r Report) (codes []Code) {
	for _, finding := range slices.Concat(r.Problems, r.Warnings) {
		codes = append(codes, finding.Code)
	}
	return codes
}

// checkConnections checks the clients and channels of a server that has sharded channels.
func checkConnections(t *testing.T, replies map[string]any) Report {
	t.Helper()
	s, _ := scriptedProxy(replies)
	s.info["pubsubshard_channels"] = "1"

	c := checker{server: s}
	require.NoError(t, c.checkClients(t.Context()))
	require.NoError(t, c.checkChannels(t.Context()))
	return c.report
}

func TestCheck_ReportsOnlyAboveLimit(t *testing.T) {
	gauge := func(name string) func(*Report, int64) {
		return func(r *Report, n int64) { r.checkUsage(map[string]string{name: fmt.Sprint(n)}) }
	}
	channel := func(command string) func(*Report, int64) {
		return func(r *Report, n int64) { *r = checkConnections(t, map[string]any{command: []any{make([]byte, n)}}) }
	}
	client := func(r *Report, n int64) {
		*r = checkConnections(t, map[string]any{"CLIENT LIST": "id=1 name=" + strings.Repeat("x", int(n))})
	}
	checkPage := func(r *Report, page groupPage) {
		k := &key{name: "k", typeName: typeStream, groupPage: page}
		k.checkLimits(0)
		r.Problems.addLosses(0, k)
	}

	for _, c := range []struct {
		code  Code
		limit int64
		check func(*Report, int64)
	}{
		{Connections, 4096 + 1, gauge("connected_clients")},
		{BlockedKeys, 4096, gauge("total_blocking_keys")},
		{Functions, 0, func(r *Report, n int64) {
			r.Warnings.addLibraries(&server{info: map[string]string{"number_of_libraries": fmt.Sprint(n)}})
		}},
		{UnsupportedCommand, 0, gauge("tracking_total_prefixes")},
		{Tracking, 0, gauge("tracking_clients")},
		{LongName, 2048, channel("PUBSUB CHANNELS")},
		{LongName, 2048, channel("PUBSUB SHARDCHANNELS")},
		{LongName, 1024, client},
		{LongName, 1024, func(r *Report, n int64) { checkPage(r, consumerGroup{name: make([]byte, n)}) }},
		{LongName, 1024, func(r *Report, n int64) { checkPage(r, consumerPage{names: [][]byte{nil, make([]byte, n)}}) }},
		{LongTTL, kv.MaxTTL.Milliseconds(), func(r *Report, n int64) { r.warnOfKey(0, &key{ttl: n}, 0) }},
		{LargeCollection, 64 << 20, func(r *Report, n int64) { r.warnOfKey(0, &key{}, n) }},
		{SlowCollection, 100_000, func(r *Report, n int64) { r.warnOfKey(0, &key{typeName: typeSet, length: n}, 0) }},
	} {
		for n, want := range map[int64][]Code{c.limit - 1: nil, c.limit: nil, c.limit + 1: {c.code}} {
			var r Report
			c.check(&r, n)
			require.Equal(t, want, codesOf(r), "%s at %d", c.code, n)
		}
	}
}

func TestCheck_WarnsOfUsersAndSentinel(t *testing.T) {
	r := checkConnections(t, map[string]any{
		"CLIENT LIST":     "user=default\nuser=shop\nuser=shop\nflags=S user=replica\ncmd=client|list user=checker\n",
		"PUBSUB CHANNELS": []any{[]byte("__sentinel__:hello")},
	})
	require.Equal(t, []Code{ACLUsers, Sentinel}, codesOf(r))
	require.Equal(t, []string{kv.Quote("shop")}, r.Warnings[0].Examples)
}

func TestCheck_ListsRejectedQueries(t *testing.T) {
	require.Len(t, checkConnections(t, nil).NotChecked, 3)
}

func TestCheckCommands_TellsConfigSetFromProbes(t *testing.T) {
	var r Report
	r.checkCommands(map[string]string{"cmdstat_config|get": "calls=1", "cmdstat_config|set": "calls=2", "cmdstat_save": "calls=1"})
	require.Equal(t, []Code{ConfigSet, AdminCommand}, codesOf(r))
	require.Contains(t, r.Warnings[0].Message, "test that your application starts")
	require.Equal(t, []string{"CONFIG SET (calls: 2)"}, r.Warnings[0].Examples)
}

// Socket.IO's sharded adapter sends SHARDNUMSUB, and the check itself sends SHARDCHANNELS.
func TestCheckCommands_AcceptsShardedPubSub(t *testing.T) {
	for _, name := range []string{"spublish", "ssubscribe", "sunsubscribe", "pubsub|shardchannels", "pubsub|shardnumsub"} {
		var r Report
		r.checkCommands(map[string]string{"cmdstat_" + name: "calls=1"})
		require.Empty(t, codesOf(r), name)
	}
}

func TestCheck_WarnsOfEarlierTracking(t *testing.T) {
	info := map[string]string{"cmdstat_client|tracking": "calls=1", "cmdstat_client|caching": "calls=1"}
	var r Report
	r.checkCommands(info)
	r.checkUsage(info)

	require.Equal(t, []Code{Tracking}, codesOf(r))
	require.Empty(t, r.Problems)
}

func TestCheckLimits_AcceptsValuesUpToLimit(t *testing.T) {
	data := make([]byte, 64<<20+1)
	name := data[:1]

	for _, c := range []struct {
		typeName string
		before   element // the parts that precede the value
		limit    int
	}{
		{typeString, nil, 64 << 20},
		{typeList, nil, 64 << 20},
		{typeHash, element{data[:128<<10]}, 64 << 20},
		{typeHash, element{data[:128<<10+1]}, collection.MaxElement - 128<<10 - 4},
		{typeStream, element{name, name, data[:20<<20], name}, 44 << 20},
		{typeSet, nil, collection.MaxElement},
		{typeSortedSet, element{name}, 64 << 20},
	} {
		for _, size := range []int{c.limit - 1, c.limit, c.limit + 1} {
			k := &key{name: "k", typeName: c.typeName, length: int64(size), page: []element{append(c.before, data[:size])}}
			k.checkLimits(0)
			require.Equal(t, size > c.limit, k.failure != nil, "%s of %d bytes", c.typeName, size)
		}
	}
}

func TestCheck_WarnsOfSilentDifferences(t *testing.T) {
	for command, want := range map[string][]Code{
		"client|reply":       nil,
		"pubsub|numsub":      {SubscriberCounts},
		"pubsub|shardnumsub": {SubscriberCounts},
		"pubsub|channels":    nil, // The check sends it too.
	} {
		var r Report
		r.checkSilentDifferences(map[string]string{"cmdstat_" + command: "calls=0,rejected_calls=1"})
		require.Empty(t, codesOf(r), command)

		r.checkSilentDifferences(map[string]string{"cmdstat_" + command: "calls=1"})
		require.Equal(t, want, codesOf(r), command)
		require.Empty(t, r.Problems, command)
	}
}
