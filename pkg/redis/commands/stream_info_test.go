package commands_test

import (
	"testing"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/redis/executor"
)

func TestStreamInfo_CountsWithoutGroups(t *testing.T) {
	runWithBothGeometries(t, `
		XADD s 1 f v => "1-0"
		XADD s MAXLEN 1 2 f v => "2-0"
		XADD s 3 f v => "3-0"
		XDEL s 3 => 1
		XTRIM s MAXLEN 0 => 1
		XSETID s 2 => -ERR The ID specified in XSETID is smaller than current max_deleted_entry_id
		XSETID s 3 MAXDELETEDID 0 => OK
		COPY s t => 1
		EVAL "return {unpack(redis.call('XINFO', 'STREAM', 't'), 9, 12)}" 0 => ["max-deleted-entry-id" "3-0" "entries-added" 3]`)
}

func TestStreamInfo_OmitsUnknownCounters(t *testing.T) {
	// This is how 0.12.0 stores the key s after XADD s MAXLEN 0 5 f v.
	const stream = "\xffUSR\x00\x00\x00\x00\x00\x00\x00\x01\x01\x05\x0b\x5b\xda\x42\x00\x05\x00"

	redistest.Run(t, func(f *redistest.Fixture) {
		f.Write(executor.PutOp("s", stream, 0))
		f.Connect().Run(`
			XGROUP CREATE s g 0 => OK
			XINFO GROUPS s => [["name" "g" "consumers" 0 "pending" 0 "last-delivered-id" "0-0" "entries-read" nil "lag" 0]]
			EVAL "return {unpack(redis.call('XINFO', 'STREAM', 's'), 7, 9)}" 0 => ["last-generated-id" "5-0" "recorded-first-entry-id"]
			XSETID s 5 ENTRIESADDED 4 MAXDELETEDID 2 => OK
			EVAL "return {unpack(redis.call('XINFO', 'STREAM', 's'), 9, 12)}" 0 => ["max-deleted-entry-id" "2-0" "entries-added" 4]`)
	})
}
