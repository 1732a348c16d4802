package understudy

import "time"

// WithSuspensionClock replaces the clock that shows for how long the machine was suspended.
func WithSuspensionClock(clock func() time.Duration) LockOption {
	return LockOption{"WithSuspensionClock", func(o *lockOptions) error {
		o.suspended = clock
		return nil
	}}
}
