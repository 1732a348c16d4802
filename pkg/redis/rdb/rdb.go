// Package rdb reads and writes Redis's RDB format, which snapshot files share with the payloads of DUMP and RESTORE.
//
// It reads what Redis 6 to 8 and Valkey 8 and 9 write. Their version numbers rise with most releases, so it judges the input
// by the types that it contains instead. It writes version 10, which all of them load from Redis 7.0 on.
//
// Values pass through one element at a time, so memory does not grow with a collection. The input is untrusted: nothing is
// allocated for a length before the data is known to be there. Start with [File], [ReadPayload] and [Writer].
//
// The package may import collection. It is not part of the public API.
package rdb

import (
	"errors"
	"hash/crc64"

	"understudy.example/pkg/redis/collection"
)

// The codes of the types. Most have several encodings.
const (
	codeString            = 0
	codeList              = 1
	codeSet               = 2
	codeSortedSetText     = 3
	codeHash              = 4
	codeSortedSet         = 5
	codeModule            = 7
	codeListZiplist       = 10
	codeSetIntegers       = 11
	codeSortedSetZiplist  = 12
	codeHashZiplist       = 13
	codeListZiplists      = 14
	codeStream            = 15
	codeHashListpack      = 16
	codeSortedSetListpack = 17
	codeListListpacks     = 18
	codeStreamCounters    = 19
	codeSetListpack       = 20
	codeStreamActiveTimes = 21
	codeValkeyHashTTLs    = 22 // From here on, Redis and Valkey disagree.
	codeHashTTLs          = 24
	codeHashListpackTTLs  = 25
	codeStreamProducers   = 26
	codeStreamNACKs       = 27
)

// The codes of a file's other records.
const (
	codeSlotSizes     = 244
	codeFunctions     = 245
	codeModuleData    = 247
	codeIdleTime      = 248
	codeFrequency     = 249
	codeProperty      = 250
	codeDatabaseSizes = 251
	codeExpiry        = 252
	codeExpirySeconds = 253
	codeDatabase      = 254
	codeEnd           = 255
)

const (
	writtenVersion     = 10
	firstValkeyVersion = 80

	versionBytes  = 2
	checksumBytes = 8
	// MarkBytes is the length of the mark that follows a file whose size was unknown when its transfer began.
	MarkBytes = 40
)

// ErrChecksum reports a file or a payload whose checksum does not match.
var ErrChecksum = errors.New("the checksum does not match, so the data is corrupt")

var checksumTable = crc64.MakeTable(0x95ac9329ac4bc9b5)

// updateChecksum continues Redis's CRC-64, which lacks the standard library's inversions.
func updateChecksum(sum uint64, data []byte) uint64 { return ^crc64.Update(^sum, checksumTable, data) }

// Options configures a reader. All fields are required.
type Options struct {
	// MaxBytes limits the memory for one element, for one block of small elements, and for one consumer group.
	MaxBytes int
	// Now is the time in Unix milliseconds. The fields of a hash that have expired by then are omitted.
	Now int64
}

// Visitor receives the contents of a value. The parts for which it has no function are skipped unchecked. An error ends the
// read.
type Visitor struct {
	// Begin is called first.
	Begin   func(collection.Type)
	Element func(Element) error
	// Group is called after the last element.
	Group func(Group) error
	// Reserve is called before memory is allocated that exceeds the size of its input. LZF expands up to 88 times.
	Reserve func(bytes int)
}

// Element is a whole string, or an element of a collection. The visitor may keep it, but must not modify it.
type Element struct {
	Parts [][]byte            // one text, or names that alternate with their values
	Score float64             // in a sorted set
	ID    collection.StreamID // in a stream
}

// Group is a consumer group. Each pending entry belongs to one of its consumers.
type Group struct {
	Name      string
	LastID    collection.StreamID
	Consumers []collection.Consumer
	Pending   []collection.Delivery // ordered by ID
}

// Summary describes a value that has been read.
type Summary struct {
	Type   collection.Type
	Module string // if set, the value has the type of this name instead, and nothing was visited
	Length int    // the number of elements that were visited

	HasFieldTTLs bool // some of the visited fields expire
	IsTooLarge   bool // a part exceeds [Options.MaxBytes], and nothing was visited from there on

	// Of a stream:
	LastID, MaxDeletedID collection.StreamID
	Additions            int64
}
