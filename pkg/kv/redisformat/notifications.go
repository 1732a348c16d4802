package redisformat

import (
	"encoding/binary"
	"strings"

	"understudy.example/pkg/kv"
)

// This file defines what nodes need to know for keyspace notifications, which proxies derive from the map's history.

const (
	// MessagePrefix begins the keys of pub/sub's messages.
	MessagePrefix = ReservedPrefix + "message"
	// NotificationsKey holds the setting notify-keyspace-events. It sorts among the messages, so their watch sees it change.
	NotificationsKey = MessagePrefix + "-events"
	// EvictionKey never exists. A transaction that begins by deleting it is an eviction.
	EvictionKey = ReservedPrefix + "eviction"
)

// SendsCommandEvents reports whether a value of [NotificationsKey] selects a channel and any class of [kv.Op.Events].
func SendsCommandEvents(setting string) bool {
	return strings.ContainsAny(setting, "KE") && strings.ContainsAny(setting, "Ag$lshzt")
}

// IsFlushRange reports whether [key, end) has the shape of a range in [FlushOps] or [FlushAllOps] of any version.
// Other deletions of clients' keys begin at such a key, or at a prefix that a client has chosen.
func IsFlushRange(key, end string) bool {
	switch key {
	case "":
		return end == ReservedPrefix
	case reservedEnd:
		return end == kv.NoEnd
	}
	return end != "" && IsInternal(key) && SkipInternal(key) < end
}

var reservedEnd = kv.PrefixEnd(ReservedPrefix)

// Summarize returns what a watch with [kv.WatchRequest.Summary] gets of a value. That is all of a message, and otherwise
// the shortest value of the same type.
func Summarize(key, value string) string {
	switch {
	case strings.HasPrefix(key, MessagePrefix):
		return value
	case !IsRoot(key, value):
		return ""
	}

	header := []byte(value[:HeaderBytes])
	binary.BigEndian.PutUint32(header[ChecksumOffset:], Checksum(key, header))
	return string(header)
}
