package coordinator

import (
	"fmt"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
)

// logEvent writes one log line for the operator.
func logEvent(log zerolog.Logger, reg registry.Registry, e failover.Effect) {
	var line *zerolog.Event
	switch e.Level {
	case failover.LogInfo:
		line = log.Info()
	case failover.LogWarn:
		line = log.Warn()
	case failover.LogError:
		line = log.Error()
	}
	if e.Map != protocol.DefaultMap {
		line = line.Str("map", reg.MapName(e.Map))
	}
	if e.Node != "" {
		line = line.Str("subject", e.Node)
	}
	if e.Retries > 0 {
		line = line.Str("retry", fmt.Sprintf("%d/%d", e.Retry, e.Retries))
	}
	if e.Detail != "" {
		line = line.Str("detail", e.Detail)
	}
	line.Msg(e.Text)
}

func logFailover(log zerolog.Logger, mapName string, f failover.Failover) {
	line := log.Info().Str("map", mapName).Uint64("epoch", uint64(f.Epoch)).Str("from", f.From).Str("to", f.To).Str("cause", f.Cause)
	timeline := f.Timeline()
	for _, step := range []string{"suspected", "declared", "asked", "sealed", "committed", "accepted", "serving"} {
		if ms, ok := timeline[step]; ok {
			line = line.Float64(step+"_ms", ms)
		}
	}
	line.Int64("duration_ms", registry.DurationMS(timeline)).Str("summary", f.Summary()).Msg(f.Kind + " complete")
}

func logFirstAnswer(log zerolog.Logger, mapName string, f failover.Failover) {
	log.Info().Str("map", mapName).Uint64("epoch", uint64(f.Epoch)).Str("primary", f.To).Float64("first_answer_ms", f.Timeline()["first_answer"]).Int("held", f.Held).
		Msg("the new primary has answered its first request")
}
