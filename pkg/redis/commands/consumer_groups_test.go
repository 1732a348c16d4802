package commands_test

import "testing"

func TestConsumerGroups_ReplyLikeRedis(t *testing.T) {
	runWithBothGeometries(t, `
		XINFO GROUPS s => -ERR no such key
		XGROUP CREATE s g $ => -ERR The XGROUP subcommand requires the key to exist...
		XGROUP CREATE s g $ MKSTREAM => OK
		XGROUP CREATE s g 0 => -BUSYGROUP Consumer Group name already exists
		XADD s 1 f a => "1-0"
		XADD s 2 f b => "2-0"
		XADD s 3 f c => "3-0"
		XREADGROUP GROUP g ann STREAMS s missing > > => -NOGROUP No such key 'missing'...
		XREADGROUP GROUP g ann COUNT 2 STREAMS s > => [["s" [["1-0" ["f" "a"]] ["2-0" ["f" "b"]]]]]
		XREADGROUP GROUP g bob NOACK STREAMS s > => [["s" [["3-0" ["f" "c"]]]]]
		XREADGROUP GROUP g bob STREAMS s > => nil
		XREADGROUP GROUP g bob STREAMS s 0 => [["s" []]]
		XACK s g 1 invalid => -ERR Invalid stream ID...
		XPENDING s g => [2 "1-0" "2-0" [["ann" "2"]]]
		XDEL s 1 => 1
		XREADGROUP GROUP g ann STREAMS s 0 => [["s" [["1-0" nil] ["2-0" ["f" "b"]]]]]
		XCLAIM s g bob 5000 2 => []
		XCLAIM s g bob 0 2 IDLE 5000 => [["2-0" ["f" "b"]]]
		XPENDING s g IDLE 5000 0 + 10 => [["2-0" "bob" 5000 3]]
		XAUTOCLAIM s g ann 5000 0 COUNT 1 => ["2-0" [] ["1-0"]]
		XAUTOCLAIM s g ann 5001 2 => ["0-0" [] []]
		XAUTOCLAIM s g ann 5000 2 JUSTID => ["0-0" ["2-0"] []]
		XCLAIM s g bob 0 3 FORCE JUSTID => ["3-0"]
		RENAME s t => OK
		XGROUP DELCONSUMER t g bob => 1
		XGROUP CREATECONSUMER t g cy => 1
		XINFO CONSUMERS t g => [["name" "ann" "pending" 1 "idle" 0 "inactive" 0] ["name" "cy" "pending" 0 "idle" 0 "inactive" -1]]
		XACK t g 2 2 3 => 1
		XGROUP DESTROY t g => 1
		XPENDING t g => -NOGROUP...`)
}

// Redis only estimates these counters, so the differential test cannot compare them.
func TestConsumerGroups_ReportExactLag(t *testing.T) {
	runWithBothGeometries(t, `
		XADD s 1 f v => "1-0"
		XADD s MAXLEN 1 2 f v => "2-0"
		XGROUP CREATE s g 0 ENTRIESREAD 7 => OK
		XADD s 3 f v => "3-0"
		XADD s 4 f v => "4-0"
		XINFO GROUPS s => [["name" "g" "consumers" 0 "pending" 0 "last-delivered-id" "0-0" "entries-read" 1 "lag" 3]]
		XDEL s 3 => 1
		XGROUP SETID s g 2 => OK
		XINFO GROUPS s => [["name" "g" "consumers" 0 "pending" 0 "last-delivered-id" "2-0" "entries-read" 3 "lag" 1]]
		XSETID s 3 => -ERR The ID specified in XSETID is smaller than the target stream top item
		XSETID s 9 ENTRIESADDED 50 MAXDELETEDID 3 => OK
		XINFO STREAM s => ["length" 2 "radix-tree-keys" 1 "radix-tree-nodes" 1 "last-generated-id" "9-0" "max-deleted-entry-id" "3-0" "entries-added" 50 ...`)
}

func TestStreamRead_RejectsBlockInScript(t *testing.T) {
	runWithBothGeometries(t, `
		XGROUP CREATE s g $ MKSTREAM => OK
		EVAL "return redis.pcall('xread', 'BLOCK', 0, 'STREAMS', 's', '$')" 0 => -ERR xread command is not allowed with BLOCK option from scripts
		EVAL "return redis.pcall('XREADGROUP', 'GROUP', 'g', 'c', 'BLOCK', 1, 'STREAMS', 's', '>')" 0 => -ERR XREADGROUP command is not allowed...
		EVAL "return redis.call('xread', 'STREAMS', 's', '$')" 0 => nil`)
}
