package understudy

import (
	"cmp"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// An option's type determines which methods accept it, so misuse is a compile-time error. Conflicting options fail with
// code bad_request. A nil option is a no-op.
type (
	// ReadOption configures [Client.Get], [Client.List], [Client.Scan], [Client.State] and the initial snapshot of
	// [Client.Watch]. See [Stale], [Session] and [At].
	ReadOption interface {
		WatchOption
		ListOption
		forReads()
	}
	// ListOption configures [Client.List]. It is either [Delimiter] or a [ReadOption].
	ListOption interface {
		option
		forList()
	}
	// WatchOption configures [Client.Watch]. It is either [Since] or a [ReadOption].
	WatchOption interface {
		option
		forWatch()
	}
	// WriteOption configures any method that writes, such as [Client.Touch] or [Client.Txn]. See [IdempotencyKey].
	WriteOption interface {
		DeleteOption
		forWrites()
	}
	// DeleteOption configures [Client.Delete], [Client.Put] and [Client.Increment]. It is [IfRevision], [IfAbsent],
	// [IfPresent] or a [WriteOption].
	DeleteOption interface {
		IncrementOption
		forDelete()
	}
	// IncrementOption configures [Client.Increment] and [Client.Put]. It is either [TTL] or a [DeleteOption].
	IncrementOption interface {
		PutOption
		forIncrement()
	}
	// PutOption configures [Client.Put]. It is either [KeepTTL] or an [IncrementOption].
	PutOption interface {
		option
		forPut()
	}
)

// option is the interface common to all options.
type option interface{ apply(*callOptions) error }

// setter implements every option interface. The return type of each option's constructor restricts where it can be
// used.
type setter struct {
	name string // empty if the option may be repeated
	set  func(*callOptions) error
}

func (setter) forReads()     {}
func (setter) forList()      {}
func (setter) forWatch()     {}
func (setter) forWrites()    {}
func (setter) forDelete()    {}
func (setter) forIncrement() {}
func (setter) forPut()       {}

func (s setter) apply(o *callOptions) error {
	if s.name != "" {
		if o.has(s.name) {
			return problem.Errorf(problem.BadRequest, "duplicate option %s", s.name)
		}
		o.names = append(o.names, s.name)
	}
	return s.set(o)
}

// callOptions holds the resolved options of one call.
type callOptions struct {
	names       []string // non-repeatable options seen so far
	consistency kv.Consistency
	revision    kv.Revision // the argument of Session or Since
	at          kv.Revision
	conditions  []kv.Cond // Key is filled in by the call
	id          kv.ID
	ttl         time.Duration
	keepTTL     bool
	start       string
	delimiter   string
}

func (c *callOptions) has(name string) bool { return slices.Contains(c.names, name) }

// applyOptions resolves a call's options. It returns an error if an option is invalid or would have no effect.
func applyOptions[O option](options []O) (result callOptions, err error) {
	for _, o := range options {
		if option(o) == nil {
			continue
		}
		if err := o.apply(&result); err != nil {
			return result, err
		}
	}
	switch {
	case result.has("Since") && len(result.names) > 1:
		err = problem.Errorf(problem.BadRequest, "a watch with Since reads no snapshot: omit Stale, Session and At")
	case result.has("Stale") && result.has("Session"):
		err = problem.Errorf(problem.BadRequest, "options Stale and Session are mutually exclusive")
	case result.keepTTL && result.ttl != 0:
		err = problem.Errorf(problem.BadRequest, "options TTL and KeepTTL are mutually exclusive")
	}
	return result, err
}

func condition(c kv.Cond) DeleteOption {
	return setter{set: func(o *callOptions) error {
		o.conditions = append(o.conditions, c)
		return nil
	}}
}

// IfRevision makes a Put or Delete fail with [ErrPrecondition] unless the key was last written at one of the given
// revisions. A nonexistent key has revision 0.
func IfRevision(revisions ...Revision) DeleteOption {
	c := kv.Cond{Target: kv.TargetMod, Operator: kv.Equal}
	for _, r := range revisions {
		c.Numbers = append(c.Numbers, uint64(r))
	}
	return condition(c)
}

// IfAbsent makes a Put fail with [ErrPrecondition] if the key exists.
func IfAbsent() DeleteOption { return condition(kv.Absent("")) }

// IfPresent makes a Put or Delete fail with [ErrPrecondition] if the key does not exist.
func IfPresent() DeleteOption { return condition(kv.Exists("")) }

// Stale makes a read faster at the risk of returning stale data. The primary serves the read from memory without first
// confirming with the standbys that it is still the primary.
func Stale() ReadOption {
	return setter{"Stale", func(o *callOptions) error {
		o.consistency = kv.Stale
		return nil
	}}
}

// Session makes a read return the state at revision at or later. It is usually as fast as [Stale].
//
// Pass [Client.Revision] to observe everything this client has written or read. Pass a revision obtained from another
// process to observe everything that process had seen.
func Session(at Revision) ReadOption {
	return setter{"Session", func(o *callOptions) error {
		o.consistency, o.revision = kv.Session, at
		return nil
	}}
}

// IdempotencyKey makes a write idempotent. Writes with the same key are applied only once within ten minutes, even if
// different clients send them, and each retry returns the original result. Reusing a key for a different write fails
// with code id_reused.
//
// The key must be 1 to 64 printable ASCII characters, or the result of [RetryKey]. A key is not needed to survive a
// failover, only to retry a call yourself, for example after the application restarts.
func IdempotencyKey(key string) WriteOption {
	return setter{"IdempotencyKey", func(o *callOptions) (err error) {
		o.id, err = kv.ParseKey(key)
		return err
	}}
}

// From makes [Client.Scan], [Client.List] and [Client.State] skip the keys that sort before start. It has no effect on a
// read of one key.
func From(start string) ReadOption {
	return setter{"From", func(o *callOptions) error {
		o.start = start
		return nil
	}}
}

// At makes a read return the state at a past revision. A map retains revisions for ten minutes, or less if they use too
// much memory. Reading an older revision fails with code compacted.
func At(revision Revision) ReadOption {
	return setter{"At", func(o *callOptions) error {
		if revision == 0 {
			return problem.Errorf(problem.BadRequest, "invalid revision 0: omit At to read the current state")
		}
		o.at = revision
		return nil
	}}
}

// TTL makes the key written by a Put expire after d, unless it is overwritten first. d must be positive, and is rounded up
// to seconds. The TTL starts when the primary evaluates the write. The key never expires early, and no linearizable read
// returns it afterward; see "Key expiration" in docs/guarantees.md. In a transaction, use [PutFor]. For counters, see
// [Client.Increment].
//
// A Put with TTL and [IfAbsent] acquires a simple lock, because no other such Put succeeds until the key expires or is
// deleted. Measure the TTL from before the call rather than from its return, and subtract 1% for differences in clock
// rates. [Client.Lock] is safer, because it renews the lock and outlasts outages.
//
// If a conditional Put was applied but its key may have expired before the response, it fails with code
// lease_not_found, and the caller does not hold the lock.
func TTL(d time.Duration) IncrementOption {
	return setter{"TTL", func(o *callOptions) error {
		o.ttl = requestedTTL(d)
		return nil
	}}
}

// KeepTTL makes a Put change only the value, so that the key expires when it would have anyway. The Put fails with
// [ErrNotFound] if the key does not exist, so it cannot revive a session that has expired or been deleted.
func KeepTTL() PutOption {
	return setter{"KeepTTL", func(o *callOptions) error {
		o.keepTTL = true
		return nil
	}}
}

// Delimiter makes [Client.List] list by folder, as in S3. Keys that contain delimiter after the prefix are grouped into
// entries with [Entry.IsPrefix], which share the order and the limit of the other entries. A page also ends after 64 KiB,
// so continue until next is empty. Delimiter cannot be combined with [At].
func Delimiter(delimiter string) ListOption {
	return setter{"Delimiter", func(o *callOptions) error {
		if delimiter == "" {
			return problem.Errorf(problem.BadRequest, `delimiter is empty: use a separator such as "/", or omit Delimiter`)
		}
		o.delimiter = delimiter
		return nil
	}}
}

// requestedTTL converts d to the TTL of a [kv.Op]. A zero TTL there means no expiry, so zero is mapped to a negative
// duration, which [kv.Txn.Check] rejects.
func requestedTTL(d time.Duration) time.Duration { return cmp.Or(kv.RoundTTL(d), -1) }
