package understudy

import (
	"time"

	"understudy.example/pkg/kv"
)

// Option changes what a call asks for.
type Option struct{ set func(*settings) }

// settings are what the options of one call ask for.
type settings struct {
	level      kv.Level
	least      kv.Revision
	conditions []kv.Cond // of which the key is to be filled in
	key        string
	at         kv.Revision
	ttl        time.Duration
}

func settingsOf(options []Option) (s settings) {
	for _, o := range options {
		if o.set != nil {
			o.set(&s)
		}
	}
	return s
}

func condition(c kv.Cond) Option {
	return Option{func(s *settings) { s.conditions = append(s.conditions, c) }}
}

// IfRevision has a write applied only if the key was last written at one of the revisions.
// Otherwise the error is ErrPrecondition.
func IfRevision(revisions ...Revision) Option {
	c := kv.Cond{Target: kv.TargetMod, Is: kv.Equal}
	for _, r := range revisions {
		c.Numbers = append(c.Numbers, uint64(r))
	}
	return condition(c)
}

// IfAbsent has a Put applied only if there is no such key. Otherwise the error is
// ErrPrecondition.
func IfAbsent() Option { return condition(kv.Absent("")) }

// IfPresent has a write applied only if there is such a key. Otherwise the error is
// ErrPrecondition.
func IfPresent() Option { return condition(kv.Exists("")) }

// Stale lets a read return what the replica holds, without asking whether that still is the
// newest.
func Stale() Option { return Option{func(s *settings) { s.level = kv.Stale }} }

// Session lets a read return any state at the revision or after it. With the revision of a
// client, [Client.Revision], it sees all that this client has written and read, and with one
// that another process has passed on, what that one has.
func Session(at Revision) Option {
	return Option{func(s *settings) { s.level, s.least = kv.Session, at }}
}

// IdempotencyKey names a write, so that it is applied once, however often it is sent with the
// same key within ten minutes, and by whom. The key is the caller's own, of 1 to 64 printable
// ASCII characters, or what [RetryKey] has returned.
func IdempotencyKey(key string) Option { return Option{func(s *settings) { s.key = key }} }

// At has a read return the state at an earlier revision. Maps keep their revisions for ten minutes,
// unless that takes too much memory. Then the code of the error is compacted.
func At(revision Revision) Option { return Option{func(s *settings) { s.at = revision }} }

// TTL has a Put deleted after a time, in whole seconds, unless the key is written again before. It
// never ends early.
//
// A client that writes a key with [IfAbsent] is the only one that holds it until its time is over. Count
// the time from before the call of Put, not from its return: the caller may be stopped in between.
//
// If the time of a Put with a condition may be over before its answer can be given, the error has the code
// lease_not_found. The write was applied.
func TTL(d time.Duration) Option { return Option{func(s *settings) { s.ttl = d }} }
