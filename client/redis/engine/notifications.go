package engine

import (
	"context"
	"iter"
	"slices"
	"strconv"
	"strings"

	"understudy.example/client/redis/resp"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/collection"
	"understudy.example/pkg/kv/redisformat"
)

// Nobody publishes keyspace notifications. Each proxy derives them from the map's history, in the watch that also carries
// the messages. A subscriber therefore gets each once, in order and through a failover, whoever made the change.
//
// The history has the results of commits, and not their commands, so all changes of one type have the same name.
// Publishing exact names would slow every write, and expiry would still need this mechanism.

// NotificationsSetting is the name of the setting in CONFIG.
const NotificationsSetting = "notify-keyspace-events"

// EventClasses is a value of [NotificationsSetting], with its letters in Redis's order.
type EventClasses string

const (
	// allClasses is what the letter A stands for.
	allClasses = "g$lshzxetd"
	// UnsupportedClasses are Redis's letters for missed reads and for new keys.
	UnsupportedClasses = "mn"
)

// ParseEventClasses returns the setting that text describes, or an error reply.
func ParseEventClasses(text string) (EventClasses, resp.Reply) {
	if strings.Trim(text, "A"+allClasses+"KE"+UnsupportedClasses) != "" {
		return "", resp.Errorf("CONFIG SET failed (possibly related to argument '%s') - "+
			"Invalid event class character. Use 'Ag$lshzxeKEtmdn'.", NotificationsSetting)
	}
	if strings.ContainsAny(text, UnsupportedClasses) {
		return "", resp.Failuref(resp.CodeUnsupported, "the events of the classes m and n are never sent: omit them")
	}

	text = strings.ReplaceAll(text, "A", allClasses)
	var ordered strings.Builder
	for _, letter := range allClasses + "KE" {
		if strings.ContainsRune(text, letter) {
			ordered.WriteRune(letter)
		}
	}
	return EventClasses(strings.Replace(ordered.String(), allClasses, "A", 1)), nil
}

// AreOn reports whether the setting selects a kind of channel. Without one, nothing is sent.
func (c EventClasses) AreOn() bool { return c.hasAny("KE") }

func (c EventClasses) hasAny(letters string) bool { return strings.ContainsAny(string(c), letters) }

// keyEvent is a kind of notification.
type keyEvent struct {
	class string // its letter in the setting
	name  string
}

var (
	writeEvents = map[collection.Type]keyEvent{
		collection.TypeString:    {"$", "set"},
		collection.TypeList:      {"l", "rpush"},
		collection.TypeHash:      {"h", "hset"},
		collection.TypeSet:       {"s", "sadd"},
		collection.TypeSortedSet: {"z", "zadd"},
		collection.TypeStream:    {"t", "xadd"},
	}
	// As in Redis, a flush sends nothing.
	deleteEvents = map[kv.Cause]keyEvent{kv.Requested: {"g", "del"}, kv.Expired: {"x", "expired"}, kv.Evicted: {"e", "evicted"}}
)

// sentEvents has the names of all the events above.
const sentEvents = "del expired evicted set rpush hset sadd zadd xadd"

// notifications iterates over the channels and payloads that report a change.
func (c EventClasses) notifications(entry *kv.Entry) iter.Seq2[string, string] {
	return func(yield func(channel, payload string) bool) {
		event, isSent := deleteEvents[entry.Cause]
		if !entry.Deleted() {
			event, isSent = writeEvents[collection.TypeOf(entry.Key, entry.Value)]
		}
		if !isSent || !c.hasAny("A"+event.class) || redisformat.IsInternal(entry.Key) {
			return
		}

		database := databaseOf(entry.Key)
		name := database.nameOf(entry.Key)
		suffix := "@" + strconv.Itoa(int(database)) + "__:"
		if c.hasAny("K") && !yield("__keyspace"+suffix+name, event.name) {
			return
		}
		if c.hasAny("E") {
			yield("__keyevent"+suffix+event.name, name)
		}
	}
}

// IsNotificationChannel reports whether a channel or pattern is meant for keyspace notifications.
func IsNotificationChannel(name string) bool {
	// Redis's manual suggests the pattern "__key*__:*", and Traefik uses "__keyspace*:traefik*".
	return strings.HasPrefix(name, "__keyspace") || strings.HasPrefix(name, "__keyevent") ||
		strings.HasPrefix(name, "__key*")
}

// CheckEventChannel returns a [resp.Failure] if a channel or pattern selects only events that are never sent. name must
// have passed [CheckChannel].
func CheckEventChannel(name string) error {
	_, event, hasEvent := strings.Cut(name, ":")
	matches := func(sent string) bool { return MatchGlob(event, sent) }
	if !strings.HasPrefix(name, "__keyevent") || !hasEvent || slices.ContainsFunc(strings.Fields(sentEvents), matches) {
		return nil
	}
	return resp.Failuref(resp.CodeUnsupported, "the event '%.32s' is never sent: subscribe to one of %s", event, sentEvents)
}

var notificationsRead = keyRead{key: redisformat.NotificationsKey}

// storedClasses returns the setting that the value of its key holds. Another protocol may have written anything there.
func storedClasses(value string) EventClasses {
	classes, _ := ParseEventClasses(value)
	return classes
}

// Notifications returns the map's [NotificationsSetting].
func (c *Conn) Notifications(ctx context.Context) (EventClasses, error) {
	res, err := c.read(ctx, []keyRead{notificationsRead})
	if err != nil {
		return "", err
	}
	return storedClasses(notificationsRead.parse(res.Op(0)).value.Text), nil
}

// SetNotifications changes the [NotificationsSetting] for all proxies of the map. Libraries set it at every start, so the
// current value needs no permission to write.
func (c *Conn) SetNotifications(ctx context.Context, classes EventClasses) error {
	current, err := c.Notifications(ctx)
	if err != nil || current == classes {
		return err
	}
	id, err := c.FindMap(ctx)
	if err != nil {
		return err
	}

	op := PutOp(redisformat.NotificationsKey, string(classes), 0)
	if classes == "" {
		op = kv.Op{Kind: kv.OpDelete, Key: redisformat.NotificationsKey}
	}
	_, err = c.engine.send(ctx, &kv.Txn{Map: id, Then: []kv.Op{op}})
	return err
}
