package rounds_test

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/testsize"
)

// Each value moves to database 0 and is copied there. A proxy with an empty cache then reads the only remaining copy.
func TestDuplicate_SharesNoPages(t *testing.T) {
	testsize.FullOnly(t)
	for write, read := range map[string]string{
		"SET a @":      "GET b => @",
		"RPUSH a x @":  `LRANGE b 0 -1 => ["x" @]`,
		"HSET a f @":   "HGET b f => @",
		"ZADD a 1 @":   "ZRANGE b 0 -1 => [@]",
		"XADD a 1 f @": `XRANGE b - + => [["1-0" ["f" @]]]`,
	} {
		redistest.Run(t, func(f *redistest.Fixture) {
			c, value := connectToCache(f, 100<<20), redistest.Blob(2*kv.MaxValue)
			c.CallWith(value, write)
			c.Run(`
				MOVE a 0 => 1
				SELECT 0 => OK
				COPY a b => 1
				COPY a b REPLACE => 1
				MOVE a 1 => 1`)
			f.AddProxy(0).Connect().RunWith(value, read)

			c.Run("MOVE b 1 => 1")
			require.Empty(t, f.InternalKeys(""), write)
			f.AddProxy(0).Connect().RunWith(value, "SELECT 1 => OK\n"+read)
		})
	}
}

func TestDuplicate_ObeysLimitOnWrites(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Fill("RPUSH", "a", 150_000)
		f.AddProxy(0).Connect().Run("COPY a b => 1")

		c.Fill("RPUSH", "a", 20_000)
		c.Run(`
			COPY a b REPLACE => -LIMIT ...
			MOVE a 1 => -LIMIT ...
			LLEN a => 170000
			DEL a => 1`)
		sweep(f)
		f.AddProxy(0).Connect().Run("LPOS b " + redistest.Numbered(149_999) + " => 149999") // It reads every page.
	})
}

func TestOtherDatabase_ReachesWatchersAndBlockedClients(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c, watcher, worker, tracker := f.Connect(), f.Connect(), f.Connect(), f.Connect()
		watcher.Do("SELECT 1", "WATCH copied")
		worker.Do("SELECT 1")
		tracker.Do("HELLO 3", "SELECT 1", "CLIENT TRACKING ON", "LLEN copied")
		popped := worker.DoAsync("BLPOP jobs 0")
		synctest.Wait()

		require.Equal(t, "1; 1; 1", c.Do("RPUSH jobs a", "COPY jobs copied DB 1", "MOVE jobs 1"))
		require.Equal(t, `["jobs" "a"]`, <-popped)
		require.Equal(t, "OK; nil", watcher.Do("MULTI", "EXEC"))
		require.Equal(t, `["invalidate" ["copied"]]`, tracker.Read())
	})
}

func TestOtherDatabase_HasItsOwnLimitOnNames(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().RunWith(strings.Repeat("k", kv.MaxKey), `
			SET @ 1 => OK
			MOVE @ 1 => -LIMIT ...
			EXISTS @ => 1`)
	})
}

func TestOtherDatabase_WorksInWideProgram(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		fillKeys(f, 3000)
		runs := beforeWideCommit(f, func(int) {})

		c := f.Connect()
		require.Equal(t, "nil", c.Call("EVAL", "for i = 0, 2999 do redis.call('move', 'k:' .. i, 1) end", "0"))
		require.Equal(t, "0; OK; 3000", c.Do("DBSIZE", "SELECT 1", "DBSIZE"))
		require.Equal(t, 1, *runs)
	})
}
