package keyevent

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Journals and snapshots store the numbers, so this list may only grow at its end.
func TestEvents_KeepTheirNumbers(t *testing.T) {
	const stored = `del rename_from rename_to move_from move_to copy_to expire persist set setrange incrby incrbyfloat append
		setbit pfadd lpush rpush lpop rpop linsert lset lrem ltrim sortstore hset hincrby hincrbyfloat hdel sadd srem spop
		sinterstore sunionstore sdiffstore zadd zincr zrem zremrangebyrank zremrangebyscore zremrangebylex zpopmin zpopmax
		zinterstore zunionstore zdiffstore zrangestore geosearchstore georadiusstore xadd xtrim xdel xsetid xgroup-create
		xgroup-destroy xgroup-setid xgroup-createconsumer xgroup-delconsumer expired evicted restore`

	names := strings.Fields(stored)
	for i, name := range names {
		require.EqualValues(t, i+1, Named(name), name)
	}
	require.Empty(t, Event(len(names)+1).String(), "an event of a later release is not sent")
	require.Equal(t, None, Named("get"))
}
