package commands_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/testsize"
)

// putKeys stores count keys, whose names are prefix and six digits.
func putKeys(f *redistest.Fixture, prefix string, count int) {
	ops := make([]kv.Op, count)
	for i := range ops {
		ops[i] = kv.Op{Kind: kv.OpPut, Key: fmt.Sprintf("%s%06d", prefix, i), Value: "1"}
	}
	f.Write(ops...)
}

// scanPage returns the next cursor and the names.
func scanPage(c *redistest.Client, cursor, options string) (next string, names []string) {
	words := strings.FieldsFunc(c.Do("SCAN "+cursor+" "+options), func(r rune) bool { return strings.ContainsRune(`[]" `, r) })
	return words[0], words[1:]
}

// Workers on several proxies take turns with each scan's cursor.
func TestScan_ContinuesInAnyProxy(t *testing.T) {
	const keys, scans = 3000, 3

	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		putKeys(f, "a", keys/2)
		putKeys(f, "z", keys/2)
		f.Connect().Run("SELECT 1 => OK\nSET hidden 1 => OK")
		clients := []*redistest.Client{f.Connect(), f.AddProxy(0).Connect(), f.AddProxy(0).Connect()}

		cursors, seen := [scans]string{"0", "0", "0"}, [scans]int{}
		for page := 0; page == 0 || cursors != [scans]string{"0", "0", "0"}; page++ {
			require.Less(f.T, page, keys/100+1)
			for i, cursor := range cursors {
				if page == 0 || cursor != "0" {
					var names []string
					cursors[i], names = scanPage(clients[(page+i)%len(clients)], cursor, fmt.Sprint("COUNT ", 100+70*i))
					seen[i] += len(names)
				}
			}
		}
		require.Equal(f.T, [scans]int{keys, keys, keys}, seen)
	})
}

func TestScan_SearchesNearItsLastPosition(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		keys := testsize.Choose(t, 10_000, 50_000)
		putKeys(f, "k", keys)
		other := f.AddProxy(0)
		clients := []*redistest.Client{f.Connect(), other.Connect()}

		requests := 0
		f.BeforeRange(func() { requests++ })
		other.BeforeRange(func() { requests++ })

		pages := 0
		for cursor := "0"; pages == 0 || cursor != "0"; pages++ {
			var names []string
			cursor, names = scanPage(clients[pages%2], cursor, "COUNT 500")
			require.Equal(f.T, "500", clients[0].Call(append([]string{"DEL"}, names...)...))
		}
		require.Equal(f.T, keys/500, pages)
		require.LessOrEqual(f.T, requests, 3*pages)
	})
}

func TestScan_SurvivesEvictionOfItsCursor(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		putKeys(f, "a", 200)
		putKeys(f, "b", 1200)
		c := f.Connect()
		cursor, _ := scanPage(c, "0", "MATCH a*")
		for count := 100; count < 1200; count++ {
			scanPage(c, "0", fmt.Sprint("MATCH b*x COUNT ", count))
		}

		next, names := scanPage(c, cursor, "MATCH a*")
		require.Equal(f.T, "0", next)
		require.Len(f.T, names, 100)
		require.Equal(f.T, "a000100", names[0])
	})
}

func TestScan_StartsOverOnlyIfUnknownKeyIsGone(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		putKeys(f, "k", 300)
		c := f.Connect()
		cursor, _ := scanPage(c, "0", "")
		c.Run("DEL k000100 => 1")

		_, names := scanPage(c, cursor, "")
		require.Equal(f.T, "k000101", names[0])
		_, names = scanPage(f.AddProxy(0).Connect(), cursor, "")
		require.Equal(f.T, "k000000", names[0])
	})
}

func TestScan_HonorsCountInScripts(t *testing.T) {
	const script = `EVAL "local page = redis.call('SCAN', 0, 'COUNT', 1000); return {page[1] == '0' and 'end' or 'more', #page[2]}" 0`

	for keys, want := range map[int]string{999: `["end" 999]`, 1000: `["end" 1000]`, 1001: `["more" 1000]`} {
		t.Run(fmt.Sprint(keys), func(t *testing.T) {
			redistest.RunUnmixed(t, func(f *redistest.Fixture) {
				putKeys(f, "k", keys)
				require.Equal(f.T, want, f.Connect().Do(script))
			})
		})
	}
}

func TestDbsize_SeesWritesOfItsProgram(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		putKeys(f, "k", 5000)
		f.Connect().Run(`
			SELECT 1 => OK
			SET other 1 => OK
			SELECT 0 => OK
			MULTI => OK
			DBSIZE => QUEUED
			MSET a 1 b 2 k000000 3 => QUEUED
			DBSIZE => QUEUED
			DEL a k000001 k000002 missing => QUEUED
			DBSIZE => QUEUED
			SELECT 1 => QUEUED
			DBSIZE => QUEUED
			EXEC => [5000 OK 5002 3 4999 OK 1]
			EVAL "redis.call('DEL', 'other'); return redis.call('DBSIZE')" 0 => 0
			SELECT 0 => OK
			EVAL_RO "return redis.call('DBSIZE')" 0 => 4999
			DBSIZE => 4999`)
	})
}

// A search that continued would exceed the script's limit on reads, in every retry.
func TestScan_StartsOverIfScriptFindsNoCursorInTime(t *testing.T) {
	testsize.FullOnly(t)
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		for first := 0; first < 1_100_000; first += 10_000 {
			var puts []kv.Op
			for i := range 10_000 {
				puts = append(puts, kv.Op{Kind: kv.OpPut, Key: fmt.Sprintf("key:%07d", first+i)})
			}
			f.Write(puts...)
		}
		require.Equal(f.T, `"key:0000000"`, f.Connect().Call("EVAL", "return redis.call('scan', 12345)[2][1]", "0"))
	})
}
