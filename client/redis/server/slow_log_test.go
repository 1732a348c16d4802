package server_test

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
)

func writeKeys(f *redistest.Fixture, count int) {
	for i := range count {
		f.Write(kv.Op{Kind: kv.OpPut, Key: "secret" + strconv.Itoa(i), Value: "v"})
	}
}

// delayListingsAndWrites makes each take d.
func delayListingsAndWrites(f *redistest.Fixture, d time.Duration) {
	f.BeforeRange(func() { time.Sleep(d) })
	f.Intercept(func(_ context.Context, t *kv.Txn) error {
		if t.Writes() {
			time.Sleep(d)
		}
		return nil
	})
}

func TestSlowLog_BlamesOnlyOwnWork(t *testing.T) {
	tests := []struct {
		name      string
		keys      int
		hasOutage bool
		isSlow    bool
	}{
		{name: "many keys", keys: 1000, isSlow: true},
		{name: "few keys on a slow link", keys: 999},
		{name: "many keys during a failover", keys: 1000, hasOutage: true},
	}
	for _, command := range []string{"KEYS secret*", "SCAN 0 COUNT 5000", "FLUSHALL"} {
		for _, tt := range tests {
			t.Run(command+" with "+tt.name, func(t *testing.T) {
				redistest.Run(t, func(f *redistest.Fixture) {
					f.Configure(func(o *redistest.Options) { o.Server.MayFlushDefault = true })
					writeKeys(f, tt.keys)
					delayListingsAndWrites(f, 80*time.Millisecond)
					if tt.hasOutage {
						f.StartOutage(time.Second)
						f.Intercept(func(context.Context, *kv.Txn) error { // A flush reads first, so its write needs another.
							f.StartOutage(time.Second)
							return nil
						})
					}

					c := f.Connect()
					c.Do("CLIENT SETNAME job", command)

					if !tt.isSlow {
						require.Equal(f.T, "[]", c.Do("SLOWLOG GET"))
						require.Empty(f.T, f.Log())
						return
					}
					args := `"` + strings.ReplaceAll(command, " ", `" "`) + `"`
					require.Equal(f.T, fmt.Sprintf(`[[0 %d 80000 [%s] "pipe" "job"]]`, time.Now().Unix(), args), c.Do("SLOWLOG GET"))
					require.Contains(f.T, f.Log(), `"took_ms":80,"message":"slow Redis command"`)
					require.NotContains(f.T, f.Log(), "secret")
				})
			})
		}
	}
}

// A listing inside a program is a single read, but all other programs wait for it.
func TestSlowLog_IncludesListingInsideProgram(t *testing.T) {
	tests := []struct {
		name      string
		keys      int
		hasOutage bool
		want      string
	}{
		{name: "many keys", keys: 1000, want: `^\[\[0 \d+ 80000 \["KEYS" "secret\*"\]`},
		{name: "few keys on a slow link", keys: 999, want: `^\[\]$`},
		{name: "many keys during a failover", keys: 1000, hasOutage: true, want: `^\[\]$`},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				writeKeys(f, tt.keys)
				f.BeforeRange(func() { time.Sleep(80 * time.Millisecond) })
				if tt.hasOutage {
					f.StartOutage(time.Second)
				}

				c := f.Connect()
				c.Do("MULTI", "KEYS secret*", "EXEC")
				require.Regexp(f.T, tt.want, c.Do("SLOWLOG GET"))
			})
		})
	}
}

func TestSlowLog_ShowsSlowestCommandOfTransaction(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		script := prepareSlowScript(f)
		f.SetLatency(5 * time.Millisecond)
		c := f.Connect()
		c.Do("MULTI", "GET a")
		c.Call("EVAL", script, "0", "10")
		c.Do("GET b", "EXEC")

		require.Regexp(f.T, `^\[\[0 \d+ \d+ \["EVAL" `, c.Do("SLOWLOG GET"))
	})
}

func TestSlowLog_FollowsItsSettings(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		writeKeys(f, 1000)
		delayListingsAndWrites(f, 10*time.Millisecond)
		c := f.Connect()
		countAfterKeys := func() string { return strings.Split(c.Do("KEYS *", "SLOWLOG LEN"), "; ")[1] }

		require.Equal(f.T, "1", countAfterKeys())
		require.Empty(f.T, f.Log(), "the log has a threshold of its own")
		c.Do("CONFIG SET slowlog-log-slower-than 10001")
		require.Equal(f.T, "1", countAfterKeys())
		c.Do("CONFIG SET slowlog-log-slower-than -1")
		require.Equal(f.T, "1", countAfterKeys())

		c.Do("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 12")
		for i := range 20 {
			c.Do(fmt.Sprint("GET ", i))
		}
		require.Regexp(f.T, `^\[\[21 \d+ 0 \["GET" "19"\] "pipe" ""\] \[20 \d+ 0 \["GET" "18"\] "pipe" ""\]\]$`, c.Do("SLOWLOG GET 2"))
		require.Equal(f.T, 10, strings.Count(c.Do("SLOWLOG GET"), "pipe"))
		require.Equal(f.T, 12, strings.Count(c.Do("SLOWLOG GET -1"), "pipe"))

		c.Run(`
			CONFIG SET slowlog-log-slower-than -1 slowlog-max-len 3 => OK
			SLOWLOG LEN => 3
			SLOWLOG GET 0 => []
			SLOWLOG GET -2 => -ERR count should be greater than or equal to -1
			SLOWLOG LEN 1 => -ERR wrong number of arguments for 'slowlog|len' command
			SLOWLOG RESET => OK
			SLOWLOG GET => []`)
	})
}

func TestSlowLog_ShortensArgumentsAsRedisDoes(t *testing.T) {
	keys := func(count int) string { return strings.Repeat(" k", count) }
	quoted := func(count int) string { return strings.Repeat(` "k"`, count) }
	long := strings.Repeat("x", 128)

	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("CONFIG SET slowlog-log-slower-than 0")
		for command, want := range map[string]string{
			"DEL" + keys(31):    `["DEL"` + quoted(31) + `]`,
			"DEL" + keys(32):    `["DEL"` + quoted(30) + ` "... (2 more arguments)"]`,
			"GET " + long:       `["GET" "` + long + `"]`,
			"GET " + long + "x": `["GET" "` + long + `... (1 more bytes)"]`,
		} {
			c.Do(command)
			require.Contains(f.T, c.Do("SLOWLOG GET 1"), want)
		}
	})
}
