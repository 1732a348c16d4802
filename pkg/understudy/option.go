package understudy

import (
	"time"

	"understudy.example/pkg/kv"
)

// Option modifies one call. There are options for:
//
//   - reads: [Stale], [Session] and [At];
//   - [Client.Put] and [Client.Delete]: [IfRevision], [IfAbsent] and [IfPresent];
//   - [Client.Put] alone: [TTL];
//   - all writes: [IdempotencyKey];
//   - [Client.Watch]: [Since].
//
// Reads ignore the options of writes, and writes ignore those of reads. The zero Option has no effect.
type Option struct{ set func(*callOptions) }

// callOptions is the combined effect of the options of one call.
type callOptions struct {
	level          kv.Level    // the consistency of a read, or levelSince
	revision       kv.Revision // the argument of Session or Since
	at             kv.Revision
	conditions     []kv.Cond // without their Key, which only the call knows
	idempotencyKey string
	ttl            time.Duration
}

func applyOptions(options []Option) (result callOptions) {
	for _, o := range options {
		if o.set != nil {
			o.set(&result)
		}
	}
	return result
}

func condition(c kv.Cond) Option {
	return Option{func(o *callOptions) { o.conditions = append(o.conditions, c) }}
}

// IfRevision applies a Put or Delete only if the key was last written at one of the revisions. Otherwise the
// error is [ErrPrecondition]. A key that does not exist has the revision 0.
func IfRevision(revisions ...Revision) Option {
	c := kv.Cond{Target: kv.TargetMod, Is: kv.Equal}
	for _, r := range revisions {
		c.Numbers = append(c.Numbers, uint64(r))
	}
	return condition(c)
}

// IfAbsent applies a Put only if the key does not exist. Otherwise the error is [ErrPrecondition].
func IfAbsent() Option { return condition(kv.Absent("")) }

// IfPresent applies a Put or Delete only if the key exists. Otherwise the error is [ErrPrecondition].
func IfPresent() Option { return condition(kv.Exists("")) }

// Stale makes a read faster, but allows an outdated answer. The primary answers from its memory, without first
// confirming with the standbys that it is still the primary.
func Stale() Option { return Option{func(o *callOptions) { o.level = kv.Stale }} }

// Session lets a read return the state at the given revision or any later one. It is usually as fast as
// [Stale].
//
// With [Client.Revision] as the argument, the read sees everything that this client has written or read. With
// the revision of another process, it sees everything that process had seen.
func Session(at Revision) Option {
	return Option{func(o *callOptions) { o.level, o.revision = kv.Session, at }}
}

// IdempotencyKey gives a write an id. The map applies writes with the same id only once within ten minutes,
// even if different clients send them, and answers each repetition with the first result. A different write
// with the same id fails with the code id_reused.
//
// The key is either your own, of 1 to 64 printable ASCII characters, or the result of [RetryKey]. You need no
// key for a failover, only to repeat a call yourself, for example after a restart of your program.
func IdempotencyKey(key string) Option {
	return Option{func(o *callOptions) { o.idempotencyKey = key }}
}

// At makes a read return the state at an earlier revision. A map keeps its revisions for ten minutes, or less
// if they take too much memory. For an older revision the error has the code compacted.
func At(revision Revision) Option { return Option{func(o *callOptions) { o.at = revision }} }

// TTL makes the key of a Put expire after d, unless it is written again before. d must be a whole number of
// seconds. A key never expires early, but may expire somewhat late, and a failover restarts its time. In a
// transaction use [PutFor]: [Client.Txn] and [Client.Update] ignore this option.
//
// A Put with TTL and [IfAbsent] acquires a lock: no other such Put succeeds until the key expires or is
// deleted. Count the time from before the call, not from its return, because your process may be paused in
// between.
//
// If a conditional Put was applied, but its key may have expired before the answer, the error has the code
// lease_not_found. The caller does not hold the lock then.
func TTL(d time.Duration) Option { return Option{func(o *callOptions) { o.ttl = d }} }
