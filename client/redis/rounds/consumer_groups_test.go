package rounds_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/testkit/testsize"
)

func countJobs(reply string) int { return strings.Count(reply, `["f" "`) }

var jobID = regexp.MustCompile(`0-[1-9]\d*`)

func TestGroups_IdlePollsWriteNothing(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.AddJobs("s", 1, 1)
		c.Do("XREADGROUP GROUP g busy STREAMS s >", "XREADGROUP GROUP g idle STREAMS s >")

		before := f.Commits.Load()
		c.Run(`
			XREADGROUP GROUP g idle BLOCK 100 STREAMS s > => nil
			XREADGROUP GROUP g idle STREAMS s 0 => [["s" []]]
			XAUTOCLAIM s g idle 5000 0 => ["0-0" [] []]
			XCLAIM s g idle 5000 0-1 => []
			XACK s g 0-2 => 0
			XGROUP CREATE s g 0 MKSTREAM => -BUSYGROUP...`)
		require.Equal(f.T, before, f.Commits.Load())
	})
}

func TestGroups_WakeOldestReaderOfEach(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.AddProxy(0).Connect()
		c.Do("XGROUP CREATE s g 0 MKSTREAM", `XGROUP CREATE s "" 0`)
		var workers []*redistest.Client
		for range 30 {
			workers = append(workers, f.Proxy.StartBlocked("XREADGROUP GROUP g w COUNT 1 BLOCK 60000 STREAMS s >"))
		}
		other := f.Proxy.StartBlocked(`XREADGROUP GROUP "" w BLOCK 60000 STREAMS s >`)
		plain := f.Proxy.StartBlocked("XREAD BLOCK 60000 STREAMS s $")

		c.Do("MULTI", "XADD s 1 f v", "XADD s 2 f v", "XADD s 3 f v", "EXEC")
		for i, worker := range workers[:3] {
			require.Equal(f.T, fmt.Sprintf(`[["s" [["%d-0" ["f" "v"]]]]]`, i+1), worker.Read())
		}
		require.Equal(f.T, 3, countJobs(other.Read()))
		require.Equal(f.T, 3, countJobs(plain.Read()))

		c.Run("XGROUP SETID s g 2 => OK")
		require.Equal(f.T, 1, countJobs(workers[3].Read()))

		time.Sleep(time.Second)
		c.Run("DEL s => 1")
		for _, worker := range workers[4:] {
			require.Regexp(f.T, "^-NOGROUP", worker.Read())
		}
	})
}

func TestGroups_WorkInTransactionsAndScripts(t *testing.T) {
	const read = "XREADGROUP GROUP g w BLOCK 0 STREAMS s >"

	redistest.Run(t, func(f *redistest.Fixture) {
		c, watcher := f.Connect(), f.Connect()
		c.AddJobs("s", 1, 1)
		watcher.Run("WATCH s => OK")

		require.Equal(f.T, `OK; QUEUED; QUEUED; [[["s" [["0-1" ["f" "a"]]]]] nil]`, c.Do("MULTI", read, read, "EXEC"))
		c.Run(`EVAL "return redis.call(unpack(ARGV))" 0 XREADGROUP GROUP g w STREAMS s > => nil`)
		require.Equal(f.T, "OK; nil", watcher.Do("MULTI", "EXEC"))
	})
}

// Another proxy takes the first job just before the commit, and the worker leaves.
func TestGroups_DeliverOnceAndKeepPending(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		rival, worker := f.AddProxy(0).Connect(), f.Connect()
		rival.AddJobs("s", 2, 1)
		f.BeforeNextCommit(func() {
			rival.Do("XREADGROUP GROUP g rival COUNT 1 STREAMS s >")
			_ = worker.Conn.Close()
		})

		worker.Send("XREADGROUP GROUP g gone COUNT 1 STREAMS s >\r\n")
		time.Sleep(time.Second)
		f.Connect().Run(`XPENDING s g => [2 "0-1" "0-2" [["gone" "1"] ["rival" "1"]]]`)
	})
}

// Each bubble has its own clock, so the stream is carried from that of the dead worker's proxy to that of the claimer's.
func TestGroups_TolerateDifferentClocks(t *testing.T) {
	const year = 365 * 24 * time.Hour

	for ahead, wait := range map[time.Duration]time.Duration{
		-year: 0, -time.Second: 59 * time.Second, time.Second: 61 * time.Second, 59 * time.Second: 119 * time.Second, year: 0,
	} {
		var root string
		synctest.Test(t, func(t *testing.T) {
			time.Sleep(year + ahead)
			f := redistest.New(t)
			f.Connect().AddJobs("s", 1, 1)
			f.Connect().Do("XREADGROUP GROUP g dead STREAMS s >")

			res, err := f.Map.Range(t.Context(), &kv.RangeRequest{Key: "s"})
			require.NoError(t, err)
			root = res.Entries[0].Value
		})

		synctest.Test(t, func(t *testing.T) {
			time.Sleep(year)
			f := redistest.New(t)
			f.Write(kv.Op{Kind: kv.OpPut, Key: "s", Value: root})

			c := f.Connect()
			for range wait / time.Second {
				c.Run("XCLAIM s g w 60000 0-1 => []")
				time.Sleep(time.Second)
			}
			require.Equal(t, 1, countJobs(c.Do("XAUTOCLAIM s g w 60000 0")), "%v ahead", ahead)
		})
	}
}

func TestGroups_LimitAndShareEntries(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.AddJobs("s", 15_001, 1)
		c.AddJobs("t", 5001, 2)
		c.AddJobs("empty", 0, 0)
		require.Equal(f.T, 10_000, countJobs(c.Do("XREADGROUP GROUP g w STREAMS s >")))

		for _, read := range []struct {
			positions string
			jobs      []int
		}{{"> > >", []int{5000, 5000}}, {"0 0 0", []int{15_000, 5000}}} {
			first, second, _ := strings.Cut(c.Do("XREADGROUP GROUP g w STREAMS s empty t "+read.positions), `"t"`)
			delivered := []int{countJobs(first), countJobs(second)}
			require.Equal(f.T, read.jobs, delivered)
		}
		for count, cursor := range map[int]int{9999: 10_000, 10_000: 10_001, 10_001: 10_001} {
			c.Run(fmt.Sprintf(`XAUTOCLAIM s g w 0 0 COUNT %d JUSTID => ["0-%d"...`, count, cursor))
		}
	})
}

func TestGroups_LimitAndShareBytes(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.AddJobs("s", 10, 1_000_000)
		c.AddJobs("t", 2, 5_000_000)

		for _, step := range []struct {
			commands string
			jobs     int
		}{
			{"XREADGROUP GROUP g w STREAMS s >", 8},
			{"XREADGROUP GROUP g w STREAMS s t > >", 2 + 1},
			{"XREADGROUP GROUP g w STREAMS s t 0 0", 10 + 1},
			{`EVAL "return redis.call(unpack(ARGV))" 0 XREADGROUP GROUP g w STREAMS t >`, 1},
			{"XCLAIM t g w 0 0-1 0-2", 2},
			{"MULTI;XAUTOCLAIM s g w 0 0;XAUTOCLAIM s g w 0 0;XAUTOCLAIM s g w 0 0;EXEC", 8 + 1 + 1},
			{"XINFO STREAM t", 2},
		} {
			require.Equal(f.T, step.jobs, countJobs(c.Do(strings.Split(step.commands, ";")...)), step.commands)
		}
	})
}

func TestGroups_DeliverLargestEntries(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.AddJobs("small", 100, 20_000)
		c.RunWith(redistest.Blob(f.Engine.MaxValue()), `
			XGROUP CREATE s g 0 MKSTREAM => OK
			XGROUP CREATE t g 0 MKSTREAM => OK
			XADD s 1 f @ => "1-0"
			XADD t 1 f @ => "1-0"
			XREADGROUP GROUP g w STREAMS s t > > => [["s" [["1-0" ["f" @]]]]]
			XREADGROUP GROUP g w STREAMS small t > > => [["small"...
			XREADGROUP GROUP g w STREAMS s t 0 0 => -LIMIT...
			XREADGROUP GROUP g w STREAMS s 0 => [["s" [["1-0" ["f" @]]]]]
			XREADGROUP GROUP g w STREAMS s t 1 0 => [["s" []] ["t" [["1-0" ["f" @]]]]]
			XCLAIM s g other 0 1 => [["1-0" ["f" @]]]
			XAUTOCLAIM s g w 0 0 => ["0-0" [["1-0" ["f" @]]] []]
			XINFO STREAM s => -LIMIT...
			XINFO STREAM s FULL COUNT 1 => ["length" 1...
			XACK s g 1 => 1`)
	})
}

func TestGroups_LimitNames(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.AddJobs("s", 1, 1)
		c.RunWith(redistest.Blob(collection.MaxGroupName+1), `
			XGROUP CREATE s @ 0 => -LIMIT group name is too long: 1025 bytes, limit 1024
			XREADGROUP GROUP g @ STREAMS s > => -LIMIT consumer name is too long...
			XPENDING s g => [0 nil nil nil]`)

		for _, size := range []int{collection.MaxGroupName - 1, collection.MaxGroupName} {
			c.RunWith(redistest.Blob(size), `
				XGROUP CREATE s @ 0 => OK
				XREADGROUP GROUP @ @ STREAMS s > => [["s" [["0-1" ["f" "a"]]]]]`)
		}
	})
}

// A short page tells a worker that it has recovered all its entries.
func TestGroups_RereadAllPendingEntriesOrFail(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		deliver := func(key string) {
			c.AddJobs(key, 10, 1_000_000)
			c.Do("XREADGROUP GROUP g w STREAMS "+key+" >", "XREADGROUP GROUP g w STREAMS "+key+" >")
		}

		deliver("s")
		for options, want := range map[string]int{"": 10, "COUNT 9": 9, "COUNT 100": 10} {
			require.Equal(f.T, want, countJobs(c.Do("XREADGROUP GROUP g w "+options+" STREAMS s 0")), options)
		}

		deliver("t")
		c.Run("XREADGROUP GROUP g w STREAMS s t 0 0 => -LIMIT...")
	})
}

// With the longest name, a few thousand deliveries are as large as hundreds of thousands of ordinary ones.
func TestGroups_HandleHugePendingList(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		const count = 18_000
		c, name := f.Connect(), redistest.Blob(collection.MaxGroupName)
		c.AddJobs("s", count, 1)
		for delivered := 0; delivered < count; {
			jobs := countJobs(c.Do("XREADGROUP GROUP g " + name + " STREAMS s >"))
			require.Positive(f.T, jobs)
			delivered += jobs
		}

		c.RunWith(name, `
			XGROUP DELCONSUMER s g @ => -LIMIT...
			XPENDING s g => [18000 "0-1" "0-18000" [[@ "18000"]]]
			XAUTOCLAIM s g w 0 0 COUNT 10000 JUSTID => ["0-...
			XGROUP DESTROY s g => 1`)
	})
}

func TestGroups_DrainFullMap(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Map.LimitBytes(200 << 10)
		f.Map.SetReserve(redistest.Reserve)
		c := f.Connect()
		c.AddJobs("s", 1000, 1)
		push := "XADD s 0-* f " + redistest.Blob(1000)
		for reply := ""; !strings.HasPrefix(reply, "-OOM"); {
			reply = c.Do(push)
		}

		// Other writes may use more of the map than producers.
		keys := 0
		for c.Do(fmt.Sprint("SET ", keys, " ", redistest.Blob(100))) == "OK" {
			keys++
		}
		require.Greater(f.T, keys, 50)
		c.Run("XGROUP CREATECONSUMER s g " + redistest.Blob(1000) + " => 1")

		// A read does not share the rejection of an earlier command.
		const read = "XREADGROUP GROUP g w STREAMS s >"
		rejection, reply, _ := strings.Cut(c.Do("SET new "+redistest.Blob(100), read), "; ")
		require.Regexp(f.T, "^-OOM", rejection)
		require.Equal(f.T, 10, countJobs(reply))

		for ; reply != "nil"; reply = c.Do(read) {
			ids := strings.Join(jobID.FindAllString(reply, -1), " ")
			require.Equal(f.T, fmt.Sprintf("%d; %[1]d", countJobs(reply)), c.Do("XACK s g "+ids, "XDEL s "+ids))
		}
		c.Run("XLEN s => 0")
		c.Run(push + ` => "0-...`)
	})
}
