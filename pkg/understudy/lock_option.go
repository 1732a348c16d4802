package understudy

import (
	"errors"
	"fmt"
	"os"
	"time"

	"understudy.example/pkg/kv"
)

// These are the default and the limits of a [Lock].
const (
	DefaultLockTTL = 15 * time.Second
	MinLockTTL     = 5 * time.Second // With less, the work would have hardly any time to stop.
	MaxLockTTL     = time.Hour
	MaxLockAtLeast = 31 * 24 * time.Hour
	MaxLockName    = kv.MaxKey - len("/7fffffffffffffff"+holdSuffix) // in bytes; the rest of a key must fit
)

// LockOption modifies a call of [Client.Lock] or [Client.TryLock]. A call with an invalid or repeated option fails with
// the code bad_request, and changes nothing. The zero LockOption has no effect.
type LockOption struct {
	name string
	set  func(*lockOptions) error
}

// lockOptions is the combined effect of the options of one call.
type lockOptions struct {
	try       bool // the call is TryLock
	ttl       time.Duration
	wait      time.Duration // 0 means no limit
	atLeast   time.Duration // 0 means that Unlock frees the lock at once
	holder    string
	onWait    func(ahead string)   // may be nil
	suspended func() time.Duration // see newSuspensionClock; tests replace it
}

func defaultLockOptions() lockOptions {
	host, _ := os.Hostname() // The name only appears in messages, so it may be missing.
	return lockOptions{
		ttl:       DefaultLockTTL,
		holder:    fmt.Sprintf("process %d on %s", os.Getpid(), host),
		suspended: newSuspensionClock(),
	}
}

// apply checks the name and the options of a call, and stores the options in l.
func (l *lockOptions) apply(name string, options []LockOption) error {
	if name == "" || len(name) > MaxLockName {
		return fmt.Errorf("invalid lock name length %d: must be 1 to %d bytes", len(name), MaxLockName)
	}
	given := map[string]bool{}
	for _, option := range options {
		if option.set == nil {
			continue
		}
		if given[option.name] {
			return fmt.Errorf("duplicate option %s", option.name)
		}
		given[option.name] = true
		if err := option.set(l); err != nil {
			return err
		}
	}
	if l.try && (given["LockWait"] || given["LockOnWait"]) {
		return errors.New("TryLock does not wait: use LockWait and LockOnWait with Lock")
	}
	return nil
}

// LockTTL sets the time of the lock's lease, in whole seconds from 5 s to 1 h. The default is 15 s. If the holder's
// machine is lost, the lock stays taken for about that long. A holder keeps the lock through an outage of the cluster
// that lasts up to about 40 % of it.
func LockTTL(d time.Duration) LockOption {
	return LockOption{"LockTTL", func(o *lockOptions) error {
		if d < MinLockTTL || d > MaxLockTTL || d%time.Second != 0 {
			return fmt.Errorf("invalid LockTTL(%s): must be whole seconds from %s to %s", d, MinLockTTL, MaxLockTTL)
		}
		o.ttl = d
		return nil
	}}
}

// LockWait makes [Client.Lock] return [ErrLocked] if the lock is still held after d, which must be above 0. Unlike the
// deadline of a context, it does not cut a request short. So a free lock is acquired however short d is, and a cluster
// that does not answer is another error.
func LockWait(d time.Duration) LockOption {
	return LockOption{"LockWait", func(o *lockOptions) error {
		if d <= 0 {
			return fmt.Errorf("invalid LockWait(%s): use a positive duration such as 30s, or use TryLock", d)
		}
		o.wait = d
		return nil
	}}
}

// LockAtLeast keeps the lock taken for at least d after it was acquired, also if it is unlocked or its machine is
// lost. So a job that several machines start at about the same time runs once. d is whole seconds, up to 31 days.
// [Lock.Unlock] does not wait for that time to pass.
func LockAtLeast(d time.Duration) LockOption {
	return LockOption{"LockAtLeast", func(o *lockOptions) error {
		if d <= 0 || d > MaxLockAtLeast || d%time.Second != 0 {
			return fmt.Errorf("invalid LockAtLeast(%s): must be whole seconds from 1s to %s", d, MaxLockAtLeast)
		}
		o.atLeast = d
		return nil
	}}
}

// LockHolder sets the value of the lock's key, which other contenders show in their messages. The default names the
// process and its host.
func LockHolder(text string) LockOption {
	return LockOption{"LockHolder", func(o *lockOptions) error {
		o.holder = text
		return nil
	}}
}

// LockOnWait makes [Client.Lock] call fn once if it has to wait, with a sentence about the contender that is ahead.
// fn must not block, because the lease is not renewed meanwhile.
func LockOnWait(fn func(ahead string)) LockOption {
	return LockOption{"LockOnWait", func(o *lockOptions) error {
		o.onWait = fn
		return nil
	}}
}
