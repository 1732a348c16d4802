package commands_test

import "testing"

func TestCopyAndMove_ReplyLikeRedis(t *testing.T) {
	runWithBothGeometries(t, `
		RPUSH l a b c d e f g h i => 9
		EXPIRE l 100 => 1
		SET s text => OK
		COPY l l => -ERR source and destination objects are the same
		COPY l m DB x => -ERR value is not an integer or out of range
		COPY missing s REPLACE => 0
		COPY l s => 0
		COPY l m => 1
		TTL m => 100
		COPY s m REPLACE => 1
		TTL m => -1
		COPY s s DB 1 => 1
		MOVE s 1 => 0
		MOVE s 0 => -ERR source and destination objects are the same
		MOVE s 16 => -ERR DB index is out of range
		MOVE l 1 => 1
		EXISTS l s => 1
		SELECT 1 => OK
		GET s => "text"
		TTL l => 100
		LRANGE l 3 5 => ["d" "e" "f"]`)
}

func TestCopy_IncludesConsumerGroups(t *testing.T) {
	runWithBothGeometries(t, `
		XGROUP CREATE s g 0 MKSTREAM => OK
		COPY s empty => 1
		XADD s 1 f v => "1-0"
		XADD s 2 f v => "2-0"
		XADD s 3 f v => "3-0"
		XREADGROUP GROUP g c COUNT 1 STREAMS s > => [["s" [["1-0" ["f" "v"]]]]]
		XDEL s 3 => 1
		COPY s t => 1
		XACK s g 1 => 1
		DEL s => 1
		XPENDING t g => [1 "1-0" "1-0" [["c" "1"]]]
		XREADGROUP GROUP g c STREAMS t > => [["t" [["2-0" ["f" "v"]]]]]
		XADD t 3 f v => -ERR The ID specified...
		XGROUP DESTROY empty g => 1`)
}
