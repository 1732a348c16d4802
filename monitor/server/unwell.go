package server

import (
	"context"
	"fmt"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/sys/wake"
)

const (
	// healthEvery is how often the monitor looks whether the cluster is well, for its log.
	healthEvery = 5 * time.Second
	// loggedProblems bounds the problems in a line. Each of 1,000 maps can have one.
	loggedProblems = 5
)

// logHealth logs what the page says while the cluster is not well. A process that is missing after a
// start or a stop is no warning elsewhere, so it must become one here if it stays away.
func (m *monitor) logHealth(ctx context.Context, name string, log zerolog.Logger) error {
	var unwell daemon.Lasting
	for wake.Sleep(ctx, wake.Until(healthEvery)) == nil {
		if leader := m.registry.LeaderName(); leader != name && leader != "" {
			unwell.End() // the leader knows it best, and logs it
			continue
		}
		switch v := page.NewView(name, m.coordinator.Cluster(), page.Everything()); {
		case ctx.Err() != nil:
		case v.Health != page.Well:
			level := zerolog.WarnLevel
			if v.Health == page.Failure {
				level = zerolog.ErrorLevel // "failover refused" is an info if the primary has stopped, or was never heard
			}
			// The texts of problems have times in them, so only their number makes a new line.
			unwell.EventAt(&log, level, fmt.Sprint(v.Summary, len(v.Problems))).Str("summary", v.Summary).
				Strs("problems", v.Problems[:min(len(v.Problems), loggedProblems)]).Msg("the cluster is not well")
		case unwell.End():
			log.Info().Str("summary", v.Summary).Msg("the cluster is well")
		}
	}
	return nil
}
