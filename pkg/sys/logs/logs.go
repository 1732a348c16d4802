// Package logs rate-limits log lines that callers can trigger. A process installs the limiter with [Limit] and marks
// such lines with [Sampled].
//
// The package may import only pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package logs

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/rs/zerolog"
)

// Burst is how many sampled lines of one kind are written per Period.
const (
	Burst  = 10
	Period = time.Minute
)

type labelsKey struct{}

// Sampled returns an argument for [zerolog.Event.Func] that marks a line as rate-limited. Lines with the same message
// and labels are one kind and share a limit. labels are key/value pairs, reported with the count of dropped lines.
// Their values must not be controlled by remote callers, who could otherwise evade the limit.
func Sampled(labels ...any) func(*zerolog.Event) {
	return func(e *zerolog.Event) { e.Ctx(context.WithValue(context.Background(), labelsKey{}, labels)) }
}

// Limit returns a logger that drops [Sampled] lines beyond [Burst] and logs their count within a [Period]. Call flush
// before exiting to log any pending counts.
func Limit(log zerolog.Logger) (_ zerolog.Logger, flush func()) {
	l := &limiter{log: log, kinds: map[string]*kind{}}
	return log.Hook(l), l.flush
}

// limiter is a hook rather than a [zerolog.Sampler], because a sampler sees only a line's level.
type limiter struct {
	log zerolog.Logger

	mu    sync.Mutex // guards kinds
	kinds map[string]*kind
}

// kind is the state of one kind of line in the current period.
type kind struct {
	zerolog.BurstSampler
	level   zerolog.Level
	message string
	labels  []any
	dropped int
}

// Run implements [zerolog.Hook].
func (l *limiter) Run(e *zerolog.Event, level zerolog.Level, message string) {
	labels, ok := e.GetCtx().Value(labelsKey{}).([]any)
	if !ok {
		return
	}
	key := fmt.Sprint(level, message, labels)
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.kinds) == 0 {
		time.AfterFunc(Period, l.flush)
	}
	k := l.kinds[key]
	if k == nil {
		k = &kind{zerolog.BurstSampler{Burst: Burst, Period: Period}, level, message, labels, 0}
		l.kinds[key] = k
	}
	if !k.Sample(level) {
		k.dropped++
		e.Discard()
	}
}

// flush logs the number of dropped lines of each kind, and starts a new period.
func (l *limiter) flush() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, k := range l.kinds {
		if k.dropped > 0 {
			l.log.WithLevel(k.level).Str("line", k.message).Int("dropped", k.dropped).Fields(k.labels).
				Msg("similar lines dropped")
		}
	}
	clear(l.kinds)
}

// Writer adapts a library's plain-text log output. Each write becomes a sampled warning.
type Writer struct {
	Log     zerolog.Logger
	Message string
}

// Write implements [io.Writer].
func (w Writer) Write(line []byte) (int, error) {
	w.Log.Warn().Func(Sampled()).Str("error", strings.TrimRight(string(line), "\n")).Msg(w.Message)
	return len(line), nil
}
