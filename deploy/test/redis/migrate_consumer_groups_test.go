package redis

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/migrate"
)

// The groups of "jobs" have about one page of pending entries, or several. Some of those entries have been deleted.
const groupData = `
	for i = 1, 1200 do redis.call('XADD', 'jobs', i .. '-18446744073709551615', 'n', i) end
	for _, count in ipairs{511, 512, 513, 1200} do
		redis.call('XGROUP', 'CREATE', 'jobs', count, 0)
		redis.call('XREADGROUP', 'GROUP', count, 'a', 'COUNT', count, 'STREAMS', 'jobs', '>')
		redis.call('XCLAIM', 'jobs', count, '\255 b', 0, '200-18446744073709551615', 'IDLE', 36e6, 'RETRYCOUNT', 7)
	end
	for i = 1, 513 do redis.call('XGROUP', 'CREATECONSUMER', 'jobs', 511, i) end
	redis.call('XACK', 'jobs', 1200, '400-18446744073709551615')
	redis.call('XTRIM', 'jobs', 'MINID', 100)
	redis.call('XDEL', 'jobs', '300-18446744073709551615', '1200-18446744073709551615')
	redis.call('EXPIRE', 'jobs', 100000)

	redis.call('XGROUP', 'CREATE', 'drained', '', 0, 'MKSTREAM')
	redis.call('XADD', 'drained', '7-7', 'n', 1)
	redis.call('XREADGROUP', 'GROUP', '', '', 'STREAMS', 'drained', '>')
	redis.call('XDEL', 'drained', '7-7')

	redis.call('XGROUP', 'CREATE', 'unused', 'g', 0, 'MKSTREAM')
	redis.call('XGROUP', 'CREATE', 'trimmed', 'g', 0, 'MKSTREAM')
	redis.call('XADD', 'trimmed', 'MAXLEN', 0, '7-7', 'n', 1)`

// describeGroups returns a stream's entries, last ID, counters, groups, consumers and pending entries, with idle times in
// hours.
const describeGroups = `
	local key = KEYS[1]
	local state = {redis.call('XRANGE', key, '-', '+'), unpack(redis.call('XINFO', 'STREAM', key), 7, 12)}
	for _, group in ipairs(redis.call('XINFO', 'GROUPS', key)) do
		table.insert(state, {unpack(group, 1, 8)})
		for _, consumer in ipairs(redis.call('XINFO', 'CONSUMERS', key, group[2])) do
			table.insert(state, {unpack(consumer, 1, 4)})
		end
		for _, pending in ipairs(redis.call('XPENDING', key, group[2], '-', '+', 9999)) do
			pending[3] = math.floor(pending[3] / 36e5 + 0.5)
			table.insert(state, pending)
		end
	end
	return state`

func requireSameGroups(t *testing.T, source, target cli, key string) {
	t.Helper()
	want := source.run("", "EVAL", describeGroups, "1", key)
	require.Contains(t, want, "last-delivered-id")
	require.Equal(t, want, target.run("", "EVAL", describeGroups, "1", key))
}

func TestCopyGroups_SurviveThereAndBack(t *testing.T) {
	t.Parallel()
	source, back := newRedis(t), newRedis(t)
	proxy, _ := newEmptyProxy(t)
	source.eval(groupData)
	require.NotContains(t, runRedis(t, 0, "check", source.url()), "warning")

	for _, step := range []struct{ from, to cli }{{source, proxy}, {proxy, back}} {
		result := copyInProcess(t, step.from.url(), step.to.url(), func(string) {})
		require.Empty(t, result.Skipped)
		require.Empty(t, result.Warnings)
		for _, key := range []string{"jobs", "drained", "unused", "trimmed"} {
			requireSameGroups(t, source, step.to, key)
		}
	}
}

// The target changes between the copy and its verification, which must notice that and copy the stream again.
func TestCopyGroups_AreVerified(t *testing.T) {
	t.Parallel()
	source, target := newRedis(t), newRedis(t)
	source.run("XADD s 1 n 1\nXADD s 2 n 2\nXGROUP CREATE s g 0\nXGROUP CREATECONSUMER s g b\nXREADGROUP GROUP g a COUNT 1 STREAMS s >")

	for _, change := range []string{
		"XGROUP SETID s g 2",
		"XGROUP CREATE s other 0",
		"XGROUP DELCONSUMER s g b",
		"XACK s g 1\nXCLAIM s g a 0 2 FORCE RETRYCOUNT 1",
		"XCLAIM s g b 0 1 JUSTID",
		"XCLAIM s g a 0 1 RETRYCOUNT 2",
	} {
		target.run("FLUSHALL")
		isChanged := false
		result := copyInProcess(t, source.url(), target.url(), func(progress string) {
			if strings.HasPrefix(progress, "verifying") && !isChanged {
				isChanged = true
				target.run(change)
			}
		})

		require.Equal(t, map[migrate.Code]int{migrate.SourceWritten: 1}, counts(result.Skipped), change)
		requireSameGroups(t, source, target, "s")
	}
}

func TestCopyGroups_FailureSkipsWholeStream(t *testing.T) {
	t.Parallel()
	source, target := newRedis(t), newRedis(t)
	source.eval(groupData)
	source.run("ACL SETUSER default -xpending")

	result := copyInProcess(t, source.url(), target.url(), func(string) {})
	require.Equal(t, map[migrate.Code]int{migrate.Rejected: 2}, counts(result.Skipped))
	require.Equal(t, "0", target.run("EXISTS jobs drained"))
}

// With a lower last ID, the group would never get the next job.
func TestCopyGroups_KeepLastIDBehindHugeEntry(t *testing.T) {
	t.Parallel()
	source, back := newRedis(t), newRedis(t)
	proxy, _ := newEmptyProxy(t)
	source.eval(`
		redis.call('XADD', 'jobs', '0-1', 'n', string.rep('x', 2e7))
		redis.call('XSETID', 'jobs', '0-2')
		redis.call('XGROUP', 'CREATE', 'jobs', 'g', '$')`)

	copyInProcess(t, source.url(), proxy.url(), func(string) {})
	copyInProcess(t, proxy.url(), back.url(), func(string) {})
	require.Contains(t, back.run("XADD jobs 0-* n next\nXREADGROUP GROUP g w STREAMS jobs >"), "next")
}
