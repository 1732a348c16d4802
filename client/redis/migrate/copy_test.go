package migrate

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	redigo "github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"
)

// readKey returns a key whose only page had the given words.
func readKey(t *testing.T, typeName, words string, ttl int64) *key {
	var page []any
	for word := range strings.FieldsSeq(words) {
		page = append(page, []byte(word))
	}
	if typeName == typeHash {
		page = []any{[]byte("0"), page}
	}

	k := &key{name: "k", typeName: typeName, ttl: ttl, describedAt: time.Now()}
	require.NoError(t, k.advance(page))
	return k
}

func TestMatches_ComparesValues(t *testing.T) {
	for _, c := range []struct {
		typeName, source, target string
		want                     bool
	}{
		{typeList, "a b", "b a", false},
		{typeList, "a a a", "a", false},
		{typeHash, "a 1 b 2", "b 2 a 1", true},
		{typeHash, "a 1 b 2", "a 2 b 1", false},
		{typeHash, "ab c", "a bc", false},
		{typeSortedSet, "a 0.10000000000000001", "a 0.1", true},
		{typeSortedSet, "a 0.10000000000000002", "a 0.1", false},
	} {
		require.Equal(t, c.want, matches(readKey(t, c.typeName, c.source, -1), readKey(t, c.typeName, c.target, -1)), c)
	}
}

func TestCopy_FollowsExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		source := readKey(t, typeList, "a", 60_000)
		missing := &key{typeName: typeNone}

		time.Sleep(30 * time.Second)
		require.True(t, matches(source, readKey(t, typeList, "a", 30_010)))
		require.False(t, matches(source, readKey(t, typeList, "a", 60_000)))
		require.False(t, matches(source, readKey(t, typeList, "a", -1)))
		require.False(t, matches(source, missing))

		time.Sleep(30 * time.Second)
		require.True(t, matches(source, missing))
		require.Contains(t, source.writeCommands(true), command{"PEXPIRE", "k", int64(0)})
	})
}

// slowConn takes ten seconds to send each pipeline.
type slowConn struct{ redigo.Conn }

func (slowConn) Flush() error {
	time.Sleep(10 * time.Second)
	return nil
}

func TestCopy_DeductsTransferFromTTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		target, conn := scriptedProxy(nil)
		target.conn = slowConn{conn}
		k := readKey(t, typeList, strings.Repeat("x", 1600_000), 60_000)

		c := copier{target: target}
		require.NoError(t, c.writePages(t.Context(), []*key{k}, map[*key]bool{}))
		require.Equal(t, "PEXPIRE k 50000", conn.sent[len(conn.sent)-1])
	})
}

// A snapshot that began before the clients stopped leaves their last writes in the counter.
func TestFindLateWrites_IgnoresCounterAfterSnapshot(t *testing.T) {
	const changes, savedAt = "rdb_changes_since_last_save", "rdb_last_save_time"
	source, _ := scriptedProxy(map[string]any{"INFO all": "role:master", "SCAN 0 COUNT 500": []any{"0", []any{}}})
	source.info = map[string]string{changes: "100", savedAt: "1"}

	c := copier{source: source, live: source, target: source}
	require.NoError(t, c.findLateWrites(t.Context(), map[string]string{changes: "30", savedAt: "2"}))
	require.Empty(t, c.result.Skipped)
}
