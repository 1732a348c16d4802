// Package keyevent lists the events of Redis's keyspace notifications.
//
// The package imports nothing from this project. It is not part of the public API.
package keyevent

import "iter"

// Event is what a command has done to a key. kv.Op.Events has one byte for each, which journals and snapshots store. The
// values must therefore never change, and new ones go at the end.
type Event byte

// The events.
const (
	None Event = iota // the key has changed in a way for which Redis sends nothing, as with XACK
	Del
	RenameFrom
	RenameTo
	MoveFrom
	MoveTo
	CopyTo
	Expire
	Persist
	Set
	SetRange
	IncrBy
	IncrByFloat
	Append
	SetBit
	PFAdd
	LPush
	RPush
	LPop
	RPop
	LInsert
	LSet
	LRem
	LTrim
	SortStore
	HSet
	HIncrBy
	HIncrByFloat
	HDel
	SAdd
	SRem
	SPop
	SInterStore
	SUnionStore
	SDiffStore
	ZAdd
	ZIncr
	ZRem
	ZRemRangeByRank
	ZRemRangeByScore
	ZRemRangeByLex
	ZPopMin
	ZPopMax
	ZInterStore
	ZUnionStore
	ZDiffStore
	ZRangeStore
	GeoSearchStore
	GeoRadiusStore
	XAdd
	XTrim
	XDel
	XSetID
	XGroupCreate
	XGroupDestroy
	XGroupSetID
	XGroupCreateConsumer
	XGroupDelConsumer
	Expired
	Evicted
	Restore
)

// kind describes an event.
type kind struct {
	name    string
	class   string // its letter in the setting notify-keyspace-events
	removes bool   // it can leave a collection empty
	moves   bool   // the key is gone, but its value exists under another
}

var kinds = [...]kind{
	Del:                  {name: "del", class: "g"},
	RenameFrom:           {name: "rename_from", class: "g", moves: true},
	RenameTo:             {name: "rename_to", class: "g"},
	MoveFrom:             {name: "move_from", class: "g", moves: true},
	MoveTo:               {name: "move_to", class: "g"},
	CopyTo:               {name: "copy_to", class: "g"},
	Expire:               {name: "expire", class: "g"},
	Persist:              {name: "persist", class: "g"},
	Set:                  {name: "set", class: "$"},
	SetRange:             {name: "setrange", class: "$"},
	IncrBy:               {name: "incrby", class: "$"},
	IncrByFloat:          {name: "incrbyfloat", class: "$"},
	Append:               {name: "append", class: "$"},
	SetBit:               {name: "setbit", class: "$"},
	PFAdd:                {name: "pfadd", class: "$"},
	LPush:                {name: "lpush", class: "l"},
	RPush:                {name: "rpush", class: "l"},
	LPop:                 {name: "lpop", class: "l", removes: true},
	RPop:                 {name: "rpop", class: "l", removes: true},
	LInsert:              {name: "linsert", class: "l"},
	LSet:                 {name: "lset", class: "l"},
	LRem:                 {name: "lrem", class: "l", removes: true},
	LTrim:                {name: "ltrim", class: "l", removes: true},
	SortStore:            {name: "sortstore", class: "l"},
	HSet:                 {name: "hset", class: "h"},
	HIncrBy:              {name: "hincrby", class: "h"},
	HIncrByFloat:         {name: "hincrbyfloat", class: "h"},
	HDel:                 {name: "hdel", class: "h", removes: true},
	SAdd:                 {name: "sadd", class: "s"},
	SRem:                 {name: "srem", class: "s", removes: true},
	SPop:                 {name: "spop", class: "s", removes: true},
	SInterStore:          {name: "sinterstore", class: "s"},
	SUnionStore:          {name: "sunionstore", class: "s"},
	SDiffStore:           {name: "sdiffstore", class: "s"},
	ZAdd:                 {name: "zadd", class: "z"},
	ZIncr:                {name: "zincr", class: "z"},
	ZRem:                 {name: "zrem", class: "z", removes: true},
	ZRemRangeByRank:      {name: "zremrangebyrank", class: "z", removes: true},
	ZRemRangeByScore:     {name: "zremrangebyscore", class: "z", removes: true},
	ZRemRangeByLex:       {name: "zremrangebylex", class: "z", removes: true},
	ZPopMin:              {name: "zpopmin", class: "z", removes: true},
	ZPopMax:              {name: "zpopmax", class: "z", removes: true},
	ZInterStore:          {name: "zinterstore", class: "z"},
	ZUnionStore:          {name: "zunionstore", class: "z"},
	ZDiffStore:           {name: "zdiffstore", class: "z"},
	ZRangeStore:          {name: "zrangestore", class: "z"},
	GeoSearchStore:       {name: "geosearchstore", class: "z"},
	GeoRadiusStore:       {name: "georadiusstore", class: "z"},
	XAdd:                 {name: "xadd", class: "t"},
	XTrim:                {name: "xtrim", class: "t"},
	XDel:                 {name: "xdel", class: "t"},
	XSetID:               {name: "xsetid", class: "t"},
	XGroupCreate:         {name: "xgroup-create", class: "t"},
	XGroupDestroy:        {name: "xgroup-destroy", class: "t"},
	XGroupSetID:          {name: "xgroup-setid", class: "t"},
	XGroupCreateConsumer: {name: "xgroup-createconsumer", class: "t"},
	XGroupDelConsumer:    {name: "xgroup-delconsumer", class: "t"},
	Expired:              {name: "expired", class: "x"},
	Evicted:              {name: "evicted", class: "e"},
	Restore:              {name: "restore", class: "g"},
}

// kind returns the zero value for an event of a later release.
func (e Event) kind() kind {
	if int(e) >= len(kinds) {
		return kind{}
	}
	return kinds[e]
}

// String returns the name that subscribers get, or "" if the event is not sent.
func (e Event) String() string { return e.kind().name }

// Class returns the letter that selects the event.
func (e Event) Class() string { return e.kind().class }

// Removes reports whether the event takes elements from a collection. [Del] follows if none remain.
func (e Event) Removes() bool { return e.kind().removes }

// Moves reports whether the event takes the place of [Del], because the value has a new key.
func (e Event) Moves() bool { return e.kind().moves }

// All iterates over the events that are sent.
func All() iter.Seq[Event] {
	return func(yield func(Event) bool) {
		for e := None + 1; int(e) < len(kinds) && yield(e); {
			e++
		}
	}
}

// Named returns the event with that name, or [None].
func Named(name string) Event {
	for e := range All() {
		if e.String() == name {
			return e
		}
	}
	return None
}
