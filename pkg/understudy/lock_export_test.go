package understudy

import "time"

// WithSuspensionClock replaces the clock that measures how long the machine has been suspended.
func WithSuspensionClock(clock func() time.Duration) LockOption {
	return LockOption{"WithSuspensionClock", func(o *lockOptions) error {
		o.suspended = clock
		return nil
	}}
}
