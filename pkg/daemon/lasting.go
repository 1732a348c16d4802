package daemon

import (
	"time"

	"github.com/rs/zerolog"
)

// Patience is how long a fault that [Lasting] logs must last to be a warning.
const Patience = 10 * time.Second

// Lasting logs a fault that every start and stop of a cluster has for a moment, such as another
// process that does not answer. The zero value has no fault. It is for one goroutine.
type Lasting struct {
	since  time.Time
	logged string
	warned bool
}

// Event notes that the fault is there, and returns the line to write: an info at first, a warning
// after [Patience]. It is nil, which writes nothing, if the same reason was logged at that level.
func (l *Lasting) Event(log *zerolog.Logger, reason string) *zerolog.Event {
	return l.EventAt(log, zerolog.WarnLevel, reason)
}

// EventAt is [Lasting.Event] with another level in place of the warning.
func (l *Lasting) EventAt(log *zerolog.Logger, level zerolog.Level, reason string) *zerolog.Event {
	if l.since.IsZero() {
		l.since = time.Now()
	}
	warn := time.Since(l.since) >= Patience
	if reason == l.logged && warn == l.warned {
		return nil
	}
	if l.logged, l.warned = reason, warn; warn {
		return log.WithLevel(level).Time("since", l.since.UTC())
	}
	return log.Info()
}

// End notes that the fault is gone, and returns true if there was one.
func (l *Lasting) End() bool {
	was := !l.since.IsZero()
	*l = Lasting{}
	return was
}
