package engine

import (
	"context"
	"iter"
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

// Nobody publishes keyspace notifications. Each proxy derives them from the map's history, in the watch that also carries
// the messages. A subscriber therefore gets each once, in order and through a failover, whoever made the change.
//
// A change in the history has the events of the commands that caused it ([executor.Call.Notify]). One without any comes from
// a plain SET or DEL, or from another protocol, and is named after its result.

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

// These events are for the changes that have none of their own. As in Redis, a flush sends nothing.
var (
	writeEvents = map[collection.Type]keyevent.Event{
		collection.TypeString:    keyevent.Set,
		collection.TypeList:      keyevent.RPush,
		collection.TypeHash:      keyevent.HSet,
		collection.TypeSet:       keyevent.SAdd,
		collection.TypeSortedSet: keyevent.ZAdd,
		collection.TypeStream:    keyevent.XAdd,
	}
	deleteEvents = map[kv.Cause]keyevent.Event{
		kv.Requested: keyevent.Del,
		kv.Expired:   keyevent.Expired,
		kv.Evicted:   keyevent.Evicted,
	}
)

// notifications iterates over the channels and payloads that report a change, whose [kv.Op.Events] are given.
func (c EventClasses) notifications(entry *kv.Entry, events string) iter.Seq2[string, string] {
	switch {
	case redisformat.IsInternal(entry.Key):
		events = ""
	case events != "":
	case entry.Deleted():
		events = executor.Events(deleteEvents[entry.Cause])
	default:
		events = executor.Events(writeEvents[collection.TypeOf(entry.Key, entry.Value)])
	}

	return func(yield func(channel, payload string) bool) {
		database := executor.DatabaseOf(entry.Key)
		name := database.NameOf(entry.Key)
		suffix := "@" + strconv.Itoa(int(database)) + "__:"

		for _, event := range []keyevent.Event(events) {
			if event.String() == "" || !c.hasAny("A"+event.Class()) {
				continue
			}
			if c.hasAny("K") && !yield("__keyspace"+suffix+name, event.String()) {
				return
			}
			if c.hasAny("E") && !yield("__keyevent"+suffix+event.String(), name) {
				return
			}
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
// have passed [executor.CheckChannel].
func CheckEventChannel(name string) error {
	_, pattern, hasEvent := strings.Cut(name, ":")
	if !strings.HasPrefix(name, "__keyevent") || !hasEvent {
		return nil
	}

	for event := range keyevent.All() {
		if executor.MatchGlob(pattern, event.String()) {
			return nil
		}
	}
	return resp.Failuref(resp.CodeUnsupported, "the event '%.32s' is never sent", pattern)
}

// storedClasses returns the setting that the value of its key holds. Another protocol may have written anything there.
func storedClasses(value string) EventClasses {
	classes, _ := ParseEventClasses(value)
	return classes
}

// Notifications returns the map's [NotificationsSetting].
func (c *Conn) Notifications(ctx context.Context) (EventClasses, error) {
	res, err := c.read(ctx, getOp(redisformat.NotificationsKey))
	if err != nil {
		return "", err
	}
	return storedClasses(textOf(res.Op(0))), nil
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

	op := executor.PutOp(redisformat.NotificationsKey, string(classes), 0)
	if classes == "" {
		op = kv.Op{Kind: kv.OpDelete, Key: redisformat.NotificationsKey}
	}
	_, err = c.engine.send(ctx, &kv.Txn{Map: id, Then: []kv.Op{op}})
	return err
}
