package engine_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/testkit/testsize"
)

// listenToEvents subscribes at another proxy. events returns the channels and payloads since its last call.
func listenToEvents(f *redistest.Fixture) (events func() string) {
	subscriber := f.AddProxy(0).Connect()
	subscriber.Do("PSUBSCRIBE __key*__:*", "SUBSCRIBE end")

	return func() string {
		f.Connect().Do("PUBLISH end now")
		var all []string
		for message := subscriber.Read(); message != `["message" "end" "now"]`; message = subscriber.Read() {
			event, ok := strings.CutPrefix(message, `["pmessage" "__key*__:*" "__key`)
			require.True(f.T, ok, message)
			all = append(all, strings.NewReplacer(`"`, "", "]", "", "__", "").Replace(event))
		}
		return strings.Join(all, ", ")
	}
}

func TestNotifications_NameEachChange(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Configure(func(o *redistest.Options) { o.Server.MayFlushDefault = true })
		events, c := listenToEvents(f), f.Connect()
		c.Do("CONFIG SET notify-keyspace-events EA")

		for _, step := range [][2]string{
			{"INCR s", "event@0:incrby s"},
			{"LPUSH l a b", "event@0:lpush l"},
			{"RPOP l", "event@0:rpop l"},
			{"LMOVE l other LEFT RIGHT", "event@0:lpop l, event@0:del l, event@0:rpush other"},
			{"HINCRBY h f 1", "event@0:hincrby h"},
			{"SADD m a", "event@0:sadd m"},
			{"SINTERSTORE m m missing", "event@0:del m"},
			{"ZADD z INCR 1 a", "event@0:zincr z"},
			{"XADD x 1 f v", "event@0:xadd x"},
			{"XADD x MAXLEN 1 2 f v", "event@0:xadd x, event@0:xtrim x"},
			{"XGROUP CREATE x g 0", "event@0:xgroup-create x"},
			{"XREADGROUP GROUP g c STREAMS x >", "event@0:xgroup-createconsumer x"},
			{"XACK x g 2", ""},
			{"GET s", ""},
			{"DEL missing", ""},
			{"EXPIRE s 100", "event@0:expire s"},
			{"EXPIRE s 200", "event@0:expire s"},
			{"PERSIST s", "event@0:persist s"},
			{"RENAME s t", "event@0:rename_from s, event@0:rename_to t"},
			{"COPY t u DB 3", "event@3:copy_to u"},
			{"SELECT 12", ""},
			{"SET k v", "event@12:set k"},
			{"FLUSHDB", ""},
			{"SET k v", "event@12:set k"},
			{"FLUSHALL", ""},
			{"SET k v PX 100", "event@12:set k, event@12:expire k"},
		} {
			c.Do(step[0])
			require.Equal(f.T, step[1], events(), step[0])
		}

		time.Sleep(time.Second)
		require.Equal(f.T, "0", c.Do("EXISTS k"))
		require.Equal(f.T, "event@12:expired k", events())
	})
}

func TestNotifications_KeepEachEventOfSharedCommit(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		events, c := listenToEvents(f), f.Connect()
		c.Do("CONFIG SET notify-keyspace-events EA")

		c.Do("RPUSH q a", "LPUSH q b", "RPOP q 2", "HSET h f v", "HINCRBY h f 1", "HINCRBY h n 1")
		require.Equal(f.T, "event@0:rpush q, event@0:lpush q, event@0:rpop q, event@0:del q, event@0:hset h, event@0:hincrby h", events())

		c.Call("EVAL", "redis.call('lpush', 'undone', 1) redis.call('get', 'understudy-redis/x')", "0")
		c.Do("RPUSH undone 1")
		require.Equal(f.T, "event@0:rpush undone", events())
	})
}

func TestNotifications_AreLimitedForOneKeyAndCommit(t *testing.T) {
	testsize.FullOnly(t)
	for _, count := range []int{executor.MaxItemEvents - 1, executor.MaxItemEvents, executor.MaxItemEvents + 1} {
		redistest.Run(t, func(f *redistest.Fixture) {
			events, c := listenToEvents(f), f.Connect()
			c.Do("CONFIG SET notify-keyspace-events EA")

			c.Call("EVAL", "for i = 2, ARGV[1] do redis.call('incr', 'n') end redis.call('append', 'n', 0)", "0", fmt.Sprint(count))
			got := strings.Split(events(), ", ")
			require.Len(f.T, got, min(count, executor.MaxItemEvents))
			require.Equal(f.T, "event@0:append n", got[len(got)-1])
		})
	}
}

func TestNotifications_HideInternalKeys(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		events, c := listenToEvents(f), f.Connect()
		c.Do("CONFIG SET notify-keyspace-events EA")
		c.Call("SET", "large", redistest.Blob(2*redistest.MiB))
		c.Call("RPUSH", "paged", redistest.Blob(8000), redistest.Blob(8000))
		c.Do("DEL paged")
		time.Sleep(30 * time.Second) // The pages are freed.

		require.Equal(f.T, "event@0:set large, event@0:rpush paged, event@0:del paged", events())
	})
}

func TestNotifications_ReportEvictionsAndOtherProtocols(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		events, c := listenToEvents(f), f.Connect()
		c.Do("CONFIG SET notify-keyspace-events Ege", "SELECT 1")
		f.Write(executor.PutOp(redisformat.CacheKey(1), "1500", 0), executor.PutOp("a/1", "v", 0), executor.PutOp("a/2", "v", 0))

		c.Call("SET", "old", redistest.Blob(1000))
		c.Call("SET", "new", redistest.Blob(1000))
		f.Write(kv.Op{Kind: kv.OpDelete, Key: "a/", End: kv.PrefixEnd("a/")})
		require.Equal(f.T, "event@1:evicted old, event@0:del a/1, event@0:del a/2", events())

		require.Equal(f.T, "OK", c.Do("FLUSHDB"))
		require.Empty(f.T, events())
	})
}

func TestNotifications_FollowSetting(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		events, c := listenToEvents(f), f.Connect()
		for _, step := range [][2]string{
			{`""`, ""},
			{"K$", "space@0:k set"},
			{"Eg", "event@0:del k"},
			{"A", ""},
			{"KEg", "space@0:k del, event@0:del k"},
			{"KEl", ""},
		} {
			c.Do("CONFIG SET notify-keyspace-events " + step[0])
			c.Do("SET k v")
			c.Do("DEL k")
			require.Equal(f.T, step[1], events(), step[0])
		}
	})
}

// The subscriber's proxy sees the setting change and the writes only afterwards.
func TestNotifications_UseSettingOfTheirRevision(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		events, c := listenToEvents(f), f.Connect()
		f.Map.FailWatches(problem.Errorf(problem.NoPrimary, "no primary"))
		for _, command := range []string{
			"SET before 1", "CONFIG SET notify-keyspace-events E$", "SET during 1", `CONFIG SET notify-keyspace-events ""`, "SET after 1",
		} {
			c.Do(command)
		}

		f.Map.FailWatches(nil)
		require.Equal(f.T, "event@0:set during", events())
	})
}

func TestNotifications_CoverLargeCommit(t *testing.T) {
	const keys = 5000
	redistest.Run(t, func(f *redistest.Fixture) {
		events := listenToEvents(f)
		f.Connect().Do("CONFIG SET notify-keyspace-events Eg")

		var puts []kv.Op
		var want []string
		for i := range keys {
			puts = append(puts, executor.PutOp(fmt.Sprintf("k%04d", i), "v", 0))
			want = append(want, fmt.Sprintf("event@0:del k%04d", i))
		}
		f.Write(puts...)
		f.Write(kv.Op{Kind: kv.OpDelete, Key: "k", End: "l"})
		require.Equal(f.T, strings.Join(want, ", "), events())
	})
}

func TestNotificationsSetting_IsSharedAndCanonical(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c, other := f.Connect(), f.AddProxy(0).Connect()
		for given, want := range map[string]string{"KEA": "AKE", "Exeg": "gxeE", "EKdtexzhsl$g": "AKE", "xxKK": "xK", "": ""} {
			require.Equal(f.T, "OK", c.Call("CONFIG", "SET", "notify-keyspace-events", given))

			reported := `"notify-keyspace-events" "` + want + `"`
			require.Contains(f.T, other.Do("CONFIG GET *"), reported)
			require.Contains(f.T, other.Do("CONFIG GET NOTIFY-keyspace-events"), reported)
			require.Contains(f.T, other.Do("MULTI", "CONFIG GET notify*", "EXEC"), reported)
		}

		c.Run(`
			CONFIG SET notify-keyspace-events Ex timeout 5 => OK
			CONFIG SET notify-keyspace-events EQx => -ERR CONFIG SET failed...
			CONFIG SET notify-keyspace-events Em => -UNSUPPORTED...
			CONFIG SET notify-keyspace-events KA timeout x => -ERR CONFIG SET failed...
			CONFIG GET notify* timeout => ["notify-keyspace-events" "xE" "timeout" "5"]`)
	})
}

func TestNotificationsSetting_NeedsWritePermissionOnlyToChange(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("CONFIG SET notify-keyspace-events Ex")
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			if t.Writes() {
				return problem.Errorf(problem.Forbidden, "read-only")
			}
			return nil
		})

		c.Run(`
			CONFIG SET notify-keyspace-events xE => OK
			CONFIG SET timeout 5 notify-keyspace-events KA => -NOPERM...
			CONFIG GET timeout => ["timeout" "0"]`)
	})
}

func TestNotificationsSetting_WaitsOutOutageOnlyIfNamed(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("CONFIG SET notify-keyspace-events Ex")
		f.AddProxy(0).Connect().Do("CONFIG SET notify-keyspace-events Eg")
		f.StartOutage(time.Minute)

		start := time.Now()
		require.Contains(f.T, c.Do("CONFIG GET *"), `"notify-keyspace-events" "xE"`)
		require.Less(f.T, time.Since(start), 2*time.Second)
		require.Equal(f.T, `["notify-keyspace-events" "gE"]`, c.Do("CONFIG GET notify-keyspace-events"))
	})
}

func TestSubscribe_RejectsEventsThatAreNeverSent(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		require.Equal(f.T, `["subscribe" "__keyevent@0__:hdel" 1]`, f.Connect().Do("SUBSCRIBE __keyevent@0__:hdel"))
		f.Connect().Do("CONFIG SET notify-keyspace-events EA")
		f.ResetLog()

		for _, command := range []string{
			"SUBSCRIBE __keyevent@0__:expired", "SUBSCRIBE __keyspace@0__:lpop", "PSUBSCRIBE __keyevent@*", "PSUBSCRIBE __keyevent@*__:*",
			"PSUBSCRIBE __keyevent@*:expire*", "SSUBSCRIBE __keyevent@0__:hexpire", "SUBSCRIBE __keyevent@0__:hdel",
		} {
			require.Contains(f.T, f.Connect().Do(command), "subscribe")
		}
		synctest.Wait()
		require.Empty(f.T, f.Log())

		for _, command := range []string{"SUBSCRIBE news __keyevent@0__:hexpire", "PSUBSCRIBE __keyevent@*__:n*"} {
			c := f.Connect()
			require.Regexp(f.T, "^-UNSUPPORTED the event '.*' is never sent$", c.Do(command))
			require.Equal(f.T, "PONG", c.Do("PING"))
		}
	})
}
