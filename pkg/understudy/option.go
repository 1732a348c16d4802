package understudy

import (
	"cmp"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// The type of an option says which calls use it, so any other call does not compile. Options that contradict each
// other fail with the code bad_request. A nil option has no effect.
type (
	// ReadOption is for [Client.Get], [Client.List], [Client.Scan], [Client.State], and the snapshot of
	// [Client.Watch]. [Stale], [Session] and [At] return one.
	ReadOption interface {
		WatchOption
		forReads()
	}
	// WatchOption is for [Client.Watch]. It is [Since], or a [ReadOption].
	WatchOption interface {
		option
		forWatch()
	}
	// WriteOption is for [Client.Put], [Client.Delete], [Client.Update] and [Client.Txn]. [IdempotencyKey] returns one.
	WriteOption interface {
		DeleteOption
		forWrites()
	}
	// DeleteOption is for [Client.Delete] and [Client.Put]. It is [IfRevision], [IfAbsent], [IfPresent], or a
	// [WriteOption].
	DeleteOption interface {
		PutOption
		forDelete()
	}
	// PutOption is for [Client.Put]. It is [TTL], or a [DeleteOption].
	PutOption interface {
		option
		forPut()
	}
)

// option is what all options have in common.
type option interface{ apply(*callOptions) error }

// setter implements all types of options. The result type of the function that returns it limits its use.
type setter struct {
	name string // of the option; empty if a call may have several of them
	set  func(*callOptions) error
}

func (setter) forReads()  {}
func (setter) forWatch()  {}
func (setter) forWrites() {}
func (setter) forDelete() {}
func (setter) forPut()    {}

func (s setter) apply(o *callOptions) error {
	if s.name != "" {
		if o.has(s.name) {
			return problem.Errorf(problem.BadRequest, "duplicate option %s", s.name)
		}
		o.names = append(o.names, s.name)
	}
	return s.set(o)
}

// callOptions is the combined effect of the options of one call.
type callOptions struct {
	names       []string // of the options that a call may have only once
	consistency kv.Consistency
	revision    kv.Revision // the argument of Session or Since
	at          kv.Revision
	conditions  []kv.Cond // without their Key, which only the call knows
	id          kv.ID
	ttl         time.Duration
}

func (c *callOptions) has(name string) bool { return slices.Contains(c.names, name) }

// applyOptions combines the options of a call. It returns an error if one is not valid, or would have no effect.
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
	}
	return result, err
}

func condition(c kv.Cond) DeleteOption {
	return setter{set: func(o *callOptions) error {
		o.conditions = append(o.conditions, c)
		return nil
	}}
}

// IfRevision applies a Put or Delete only if the key was last written at one of the revisions. Otherwise the
// error is [ErrPrecondition]. A key that does not exist has the revision 0.
func IfRevision(revisions ...Revision) DeleteOption {
	c := kv.Cond{Target: kv.TargetMod, Is: kv.Equal}
	for _, r := range revisions {
		c.Numbers = append(c.Numbers, uint64(r))
	}
	return condition(c)
}

// IfAbsent applies a Put only if the key does not exist. Otherwise the error is [ErrPrecondition].
func IfAbsent() DeleteOption { return condition(kv.Absent("")) }

// IfPresent applies a Put or Delete only if the key exists. Otherwise the error is [ErrPrecondition].
func IfPresent() DeleteOption { return condition(kv.Exists("")) }

// Stale makes a read faster, but allows an outdated answer. The primary answers from its memory, without first
// confirming with the standbys that it is still the primary.
func Stale() ReadOption {
	return setter{"Stale", func(o *callOptions) error {
		o.consistency = kv.Stale
		return nil
	}}
}

// Session lets a read return the state at the given revision or any later one. It is usually as fast as
// [Stale].
//
// With [Client.Revision] as the argument, the read sees everything that this client has written or read. With
// the revision of another process, it sees everything that process had seen.
func Session(at Revision) ReadOption {
	return setter{"Session", func(o *callOptions) error {
		o.consistency, o.revision = kv.Session, at
		return nil
	}}
}

// IdempotencyKey gives a write an id. The map applies writes with the same id only once within ten minutes,
// even if different clients send them, and answers each repetition with the first result. A different write
// with the same id fails with the code id_reused.
//
// The key is either your own, of 1 to 64 printable ASCII characters, or the result of [RetryKey]. You need no
// key for a failover, only to repeat a call yourself, for example after a restart of your program.
func IdempotencyKey(key string) WriteOption {
	return setter{"IdempotencyKey", func(o *callOptions) (err error) {
		o.id, err = kv.ParseKey(key)
		return err
	}}
}

// At makes a read return the state at an earlier revision. A map keeps its revisions for ten minutes, or less
// if they take too much memory. For an older revision the error has the code compacted.
func At(revision Revision) ReadOption {
	return setter{"At", func(o *callOptions) error {
		if revision == 0 {
			return problem.Errorf(problem.BadRequest, "invalid revision 0: omit At to read the current state")
		}
		o.at = revision
		return nil
	}}
}

// TTL makes the key of a Put expire after d, unless it is written again before. d must be a whole number of seconds,
// and at least one. A key never expires early, but may expire late. Its time stands still while there is no primary,
// and a failover can add about two minutes. In a few cases a failover restarts its time:
// see section 4 of pkg/kv/DESIGN.md. In a transaction use [PutFor].
//
// A Put with TTL and [IfAbsent] acquires a lock: no other such Put succeeds until the key expires or is
// deleted. Count the time from before the call, not from its return, because your process may be paused in
// between.
//
// If a conditional Put was applied, but its key may have expired before the answer, the error has the code
// lease_not_found. The caller does not hold the lock then.
func TTL(d time.Duration) PutOption {
	return setter{"TTL", func(o *callOptions) error {
		o.ttl = requestedTTL(d)
		return nil
	}}
}

// requestedTTL returns the TTL of a [kv.Op] whose key must expire after d. There, 0 means that the key stays for
// ever. So 0 becomes a negative time, which [kv.Txn.Check] refuses.
func requestedTTL(d time.Duration) time.Duration { return cmp.Or(d, -1) }
