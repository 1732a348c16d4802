package consensus

import (
	"fmt"
	"io"
	"regexp"

	"github.com/hashicorp/go-hclog"
	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/logs"
)

// raftLogger adapts log for use by Raft. Raft's info messages are demoted to debug, because this package logs the
// important transitions itself.
func raftLogger(log zerolog.Logger) hclog.Logger {
	l := hclog.NewInterceptLogger(&hclog.LoggerOptions{Output: io.Discard, Level: hclog.Off})
	l.RegisterSink(&logSink{log})
	return l
}

// logSink is an [hclog.SinkAdapter] that writes to zerolog.
type logSink struct{ log zerolog.Logger }

// Raft warns about every election, and many times per second about a peer that is down. Both are normal during startup
// and shutdown, so these messages are demoted. The monitor has its own warnings for a missing leader and for a peer
// that stays down. unreachableMessages are still logged at info level, because they include the network error.
var (
	unreachableMessages = regexp.MustCompile(`^failed to (heartbeat to|make requestVote RPC)`)
	routineMessages     = regexp.MustCompile(`^(heartbeat timeout reached|Election timeout reached|no known peers|not part of stable configuration|` +
		`rejecting (pre-)?vote request|duplicate requestVote|new leader elected|peer has newer term|` +
		`appendEntries rejected|previous log term mis-match|clearing log suffix|` +
		`failed to (contact|appendEntries to|(start )?pipeline|get previous log|decode incoming command|flush response))`)
)

// Accept implements [hclog.SinkAdapter].
func (s *logSink) Accept(_ string, level hclog.Level, msg string, args ...any) {
	e := s.event(level, msg)
	if level >= hclog.Warn {
		e = e.Func(logs.Sampled("raft", msg)) // Raft's messages are constant.
	}
	for i := 0; i+1 < len(args); i += 2 {
		e = e.Interface(fmt.Sprint(args[i]), formatArg(args[i+1]))
	}
	e.Str("raft", msg).Msg("raft message")
}

// formatArg formats an argument as Raft would.
func formatArg(v any) any {
	switch v := v.(type) {
	case error:
		return v.Error()
	case fmt.Stringer:
		return v.String()
	case hclog.Format:
		return fmt.Sprintf(fmt.Sprint(v[0]), v[1:]...)
	}
	return v
}

// event starts a log line for a Raft message at the appropriate level.
func (s *logSink) event(level hclog.Level, msg string) *zerolog.Event {
	if level >= hclog.Warn {
		switch {
		case unreachableMessages.MatchString(msg):
			return s.log.Info()
		case routineMessages.MatchString(msg):
			return s.log.Debug()
		}
	}
	switch level {
	case hclog.Error:
		return s.log.Error()
	case hclog.Warn:
		return s.log.Warn()
	case hclog.Info, hclog.Debug:
		return s.log.Debug()
	case hclog.Trace, hclog.NoLevel, hclog.Off:
		return s.log.Trace()
	}
	return s.log.Trace()
}
