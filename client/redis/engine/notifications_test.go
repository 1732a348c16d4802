package engine_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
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
			{"INCR s", "event@0:set s"},
			{"LPUSH l a b", "event@0:rpush l"},
			{"RPOP l", "event@0:rpush l"},
			{"RPOP l", "event@0:del l"},
			{"HINCRBY h f 1", "event@0:hset h"},
			{"SADD m a", "event@0:sadd m"},
			{"ZADD z 1 a", "event@0:zadd z"},
			{"XADD x * f v", "event@0:xadd x"},
			{"GET s", ""},
			{"DEL missing", ""},
			{"EXPIRE s 100", "event@0:set s"},
			{"EXPIRE s 200", ""},
			{"PERSIST s", "event@0:set s"},
			{"RENAME s t", "event@0:del s, event@0:set t"},
			{"COPY t u DB 3", "event@3:set u"},
			{"SELECT 12", ""},
			{"SET k v", "event@12:set k"},
			{"FLUSHDB", ""},
			{"SET k v", "event@12:set k"},
			{"FLUSHALL", ""},
			{"SET k v PX 100", "event@12:set k"},
		} {
			c.Do(step[0])
			require.Equal(f.T, step[1], events(), step[0])
		}

		time.Sleep(time.Second)
		require.Equal(f.T, "0", c.Do("EXISTS k"))
		require.Equal(f.T, "event@12:expired k", events())
	})
}

func TestNotifications_HideInternalKeys(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		events, c := listenToEvents(f), f.Connect()
		c.Do("CONFIG SET notify-keyspace-events EA")
		c.Call("SET", "large", blob(2*mib))
		c.Call("RPUSH", "paged", blob(8000), blob(8000))
		c.Do("DEL paged")
		time.Sleep(30 * time.Second) // The pages are freed.

		require.Equal(f.T, "event@0:set large, event@0:rpush paged, event@0:del paged", events())
	})
}

func TestNotifications_ReportEvictionsAndOtherProtocols(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		events, c := listenToEvents(f), f.Connect()
		c.Do("CONFIG SET notify-keyspace-events Ege", "SELECT 1")
		f.Write(engine.PutOp(redisformat.CacheKey(1), "1500", 0), engine.PutOp("a/1", "v", 0), engine.PutOp("a/2", "v", 0))

		c.Call("SET", "old", blob(1000))
		c.Call("SET", "new", blob(1000))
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
			puts = append(puts, engine.PutOp(fmt.Sprintf("k%04d", i), "v", 0))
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
			"PSUBSCRIBE __keyevent@*:expire*", "SSUBSCRIBE __keyevent@0__:hdel",
		} {
			require.Contains(f.T, f.Connect().Do(command), "subscribe")
		}
		synctest.Wait()
		require.Empty(f.T, f.Log())

		for _, command := range []string{"SUBSCRIBE news __keyevent@0__:expire", "PSUBSCRIBE __keyevent@*__:l*"} {
			c := f.Connect()
			require.Regexp(f.T, "^-UNSUPPORTED the event '.*' is never sent: subscribe to one of del ", c.Do(command))
			require.Equal(f.T, "PONG", c.Do("PING"))
		}
	})
}
