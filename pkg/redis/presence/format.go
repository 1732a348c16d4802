// Package presence lets the proxies of a map count each other's subscribers and list each other's named clients.
//
// Each proxy stores its own records in the map, attached to a lease, so that they vanish when it dies ([Recorder]). They
// are hashed into a fixed number of buckets, with one key each, so that a change rewrites only a small part. Every change
// also rewrites the proxy's empty header key.
//
// A reader lists the headers along with whatever else it reads. If a header has a new revision, the reader fetches the
// buckets that have changed ([Cache]). A count is therefore as current as any other read, and usually costs no request.
//
// Messages are delivered without these keys, so a failure here only makes the counts too low.
//
// The package may import only pkg.
package presence

import (
	"cmp"
	"encoding/binary"
	"iter"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

const (
	headerPrefix = redisformat.PresencePrefix + "proxy/"
	bucketPrefix = redisformat.PresencePrefix + "bucket/"

	numBuckets = 128
	// maxBucketBytes lets one transaction write or read all of a proxy's buckets.
	maxBucketBytes = 48 << 10
)

// Kind is the kind of a [Record]. Its values are stored.
type Kind byte

// The kinds of records. A full bucket omits the later ones first.
const (
	Pattern      Kind = iota // a subscription by PSUBSCRIBE
	Client                   // a connection with a name
	Channel                  // a subscription by SUBSCRIBE
	ShardChannel             // a subscription by SSUBSCRIBE
)

// Record is something of which a proxy can have any number.
type Record struct {
	Kind Kind
	Name string // the channel, the pattern, or the client's description
}

func (r Record) bucket() int { return int(xxhash.Sum64String(r.Name) % numBuckets) }

// Buckets is a set of buckets, in which every 64th shares a bit.
type Buckets uint64

const allBuckets = ^Buckets(0)

func bucketBit(index int) Buckets { return 1 << (index % 64) }

// bucketsOf returns the buckets of the channels whose number of receivers depends on r.
func bucketsOf(r Record) Buckets {
	switch r.Kind {
	case Pattern:
		return allBuckets
	case Channel, ShardChannel:
		return bucketBit(r.bucket())
	case Client:
	}
	return 0
}

func compareRecords(a, b Record) int {
	return cmp.Or(cmp.Compare(a.Kind, b.Kind), strings.Compare(a.Name, b.Name))
}

func bucketKey(proxy string, index int) string {
	return bucketPrefix + proxy + "/" + strconv.Itoa(index)
}

// bucket is a sequence of encoded records with their counts, sorted by kind and name.
type bucket string

// encodeBucket encodes the records that fit [maxBucketBytes], and reports whether those are all.
func encodeBucket(counts map[Record]int) (_ bucket, isComplete bool) {
	var encoded []byte
	for _, r := range slices.SortedFunc(maps.Keys(counts), compareRecords) {
		fitting := len(encoded)
		encoded = append(encoded, byte(r.Kind))
		encoded = kv.AppendText(encoded, r.Name)
		encoded = binary.AppendUvarint(encoded, uint64(counts[r]))
		if len(encoded) > maxBucketBytes {
			return bucket(encoded[:fitting]), false
		}
	}
	return bucket(encoded), true
}

// records iterates over the names and counts of one kind. It stops at the first malformed record.
func (b bucket) records(kind Kind, meter Meter) iter.Seq2[string, int] {
	return func(yield func(string, int) bool) {
		for d := kv.NewDecoder(string(b)); d.More(); {
			if meter != nil {
				meter()
			}

			storedKind, name, count := Kind(d.Byte()), d.Text(), d.Uvarint()
			if d.Err() != nil || storedKind > kind || count > math.MaxInt32 {
				return
			}
			if storedKind == kind && !yield(name, int(count)) {
				return
			}
		}
	}
}
