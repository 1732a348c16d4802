package executor

import "understudy.example/pkg/redis/keyevent"

// This file records what commands have done to each item. The commit stores that with the key's change, from which
// a proxy derives the keyspace notifications.

// MaxItemEvents limits the events of one key in one commit, so that a script's loop cannot make them exceed a request. Only
// a single program reaches it. Each further event replaces the last.
const MaxItemEvents = 64 << 10

// eventLog holds the events of an item. A copy of it is a snapshot, because it only grows.
type eventLog struct {
	codes []byte
	last  keyevent.Event // follows codes, unless it is [keyevent.None]

	writes int  // of the item, after the last command
	exists bool // the item did at that time; meaningless while writes is 0
}

func (l *eventLog) add(e keyevent.Event) {
	if e == keyevent.None {
		return
	}
	if l.last != keyevent.None && len(l.codes) < MaxItemEvents-1 {
		l.codes = append(l.codes, byte(l.last))
	}
	l.last = e
}

// encode returns [kv.Op.Events]. It is never empty, because subscribers would then guess an event.
func (l *eventLog) encode() string { return string(l.codes) + Events(l.last) }

// Events returns [kv.Op.Events] for a native operation.
func Events(events ...keyevent.Event) string { return string(events) }

// itemEvent is an argument of [Call.Notify].
type itemEvent struct {
	item  *Item
	event keyevent.Event
}

// Notify names what the command does to its ith key, in place of [Command.Event]. The event is dropped unless the command
// returns and has changed the key.
func (c *Call) Notify(i int, e keyevent.Event) { c.events = append(c.events, itemEvent{c.Items[i], e}) }

// logEvents adds the events of a command that has returned to the items that it has changed.
func (c *Call) logEvents() {
	for _, it := range c.Items {
		if it.writes != it.events.writes {
			c.logEventsOf(it)
		}
	}
}

func (c *Call) logEventsOf(it *Item) {
	log := &it.events
	wasDeleted := !it.Exists && ((log.writes == 0 && it.Stored.Exists) || log.exists)
	log.writes, log.exists = it.writes, it.Exists

	// A command whose result is empty, or has expired already, only deletes its key.
	add := func(e keyevent.Event) {
		if it.Exists || e.Removes() || e.Moves() {
			log.add(e)
			wasDeleted = wasDeleted && !e.Moves()
		}
	}

	isNamed := false
	for _, named := range c.events {
		if named.item == it {
			isNamed = true
			add(named.event)
		}
	}
	if !isNamed {
		add(c.Command.Event)
	}
	if wasDeleted {
		log.add(keyevent.Del)
	}
}
