package redis

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/proxy/redis/collection"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func TestDatabases_AreSeparate(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.server.HomeMap = "db1" // Any map but default can be flushed.
		c := f.connect()
		for db := range collection.NumDatabases {
			require.Equal(f.t, "OK; 1; 1", c.do(fmt.Sprint("SELECT ", db), "INCR a", "INCR z"))
		}

		view, _ := f.maps[1].State()
		_, isStored := view.Get("understudy-redis/db15/key/a")
		require.True(f.t, isStored, "the layout is permanent")

		c.run(`
			SELECT 16 => -ERR DB index is out of range
			SELECT 1 => OK
			KEYS * => ["a" "z"]
			FLUSHDB => OK
			DBSIZE => 0
			SELECT 0 => OK
			KEYS * => ["a" "z"]
			SCAN 0 MATCH understudy-redis/db* COUNT 99 => ["0" []]
			GET understudy-redis/db2/key/a => -NOPERM...
			DBSIZE => 2
			FLUSHDB => OK
			DBSIZE => 0
			SET a 1 => OK
			SELECT 10 => OK
			DBSIZE => 2
			FLUSHALL => OK
			DBSIZE => 0
			SELECT 0 => OK
			DBSIZE => 0`)
	})
}

func TestFlush_SparesOrdinaryKeysOfDefaultMap(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.connect().run(`
			FLUSHDB => -NOPERM FLUSHDB would delete every application's keys in the map default...
			SELECT 1 => OK
			FLUSHALL => -NOPERM FLUSHALL would delete...
			FLUSHDB => OK`)
	})
}

func TestSelect_WorksInTransactionsAndScripts(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		require.Contains(f.t, c.do("MULTI", "SET a 0", "SELECT 2", "SET a 2", "EXEC", "GET a"), `[OK OK OK]; "2"`)
		require.Equal(f.t, `["a" "0"]; "2"`, c.do(`EVAL "redis.call('select', 0) return {KEYS[1], redis.call('get', KEYS[1])}" 1 a`, "GET a"))
		require.Contains(f.t, c.do("MULTI", "SELECT 0", "DISCARD", "GET a"), `"2"`)
		require.Contains(f.t, c.do("WATCH a", "INCR a", "SELECT 0", "MULTI", "SELECT 2", "EXEC", "GET a"), `QUEUED; nil; "0"`)
	})
}

func TestDatabases_LimitNames(t *testing.T) {
	withFixture(t, func(f *fixture) {
		name := strings.Repeat("k", 998)
		require.Regexp(f.t, "^OK; 1; -LIMIT .* limit 998$", f.connect().do("SELECT 15", "INCR "+name, "INCR k"+name))
	})
}

func TestLegacyMap_BlocksItsDatabaseUntilEmpty(t *testing.T) {
	withFixture(t, func(f *fixture) {
		write := func(op kv.Op) {
			_, err := f.maps[1].Txn(f.t.Context(), &kv.Txn{Then: []kv.Op{op}})
			require.NoError(f.t, err)
		}
		write(putOp("old", "", 0))

		c := f.connect()
		c.run(`
			EVAL "redis.pcall('select', 1)" 0 => -UNAVAILABLE the map db1 has keys...
			SELECT 2 => OK
			GET old => nil
			SELECT 1 => OK
			PING => PONG
			GET old => -UNAVAILABLE the map db1 has keys...
			KEYS * => -UNAVAILABLE the map db1 has keys...
			FLUSHDB => -UNAVAILABLE the map db1 has keys...`)

		write(kv.Op{Kind: kv.OpDelete, Key: "old"})
		require.Equal(f.t, "nil", c.do("GET old"))
	})
}

// rangeRecorder counts the bytes of the pages that it reads.
type rangeRecorder struct {
	kv.Service
	isOld bool // reject KeysOnly, as version 0.5.0 does
	bytes int
}

func (r *rangeRecorder) Range(ctx context.Context, request *kv.RangeRequest) (*kv.RangeResult, error) {
	if r.isOld && request.KeysOnly {
		return nil, problem.Errorf(problem.BadRequest, "unknown read source")
	}

	page, err := r.Service.Range(ctx, request)
	if err == nil {
		for _, e := range page.Entries {
			r.bytes += e.Size()
		}
	}
	return page, err
}

func TestKeys_ReadsNeitherValuesNorOtherDatabases(t *testing.T) {
	withFixture(t, func(f *fixture) {
		recorder := &rangeRecorder{Service: f.Service}
		f.Service = recorder
		f.write(putOp("a", strings.Repeat("v", 1<<20), 0), putOp("z", "", 0))
		for i := range 5000 {
			f.write(putOp(fmt.Sprint(database(1).keyPrefix(), i), "", 0))
		}

		require.Equal(f.t, `["a" "z"]`, f.connect().do("KEYS *"))
		require.Less(f.t, recorder.bytes, 2*kv.PageBytes)

		recorder.isOld = true
		require.Equal(f.t, `["a" "z"]`, f.connect().do("KEYS *"))
	})
}
