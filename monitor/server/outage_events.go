package server

import (
	"context"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/monitor/internal/consensus"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// recordOutages adds the outages of proxies and of the monitors themselves to the history. It does nothing unless this
// monitor is the leader.
func (m *monitor) recordOutages(ctx context.Context, status wire.Cluster, log zerolog.Logger) {
	if !m.store.IsLeader() {
		return
	}

	state, now := m.store.State(), time.Now()
	events := proxyEvents(status, state.History, now)
	if !state.Generations.IsStale() { // Otherwise the log pauses under a leader too.
		events = append(events, failoverGapEvents(m.store.LastPause(), state.History, now)...)
	}

	for _, event := range events {
		if _, err := m.store.Apply(ctx, registry.Command{RecordEvent: &event}); err != nil {
			log.Debug().Err(err).Msg("failed to record an outage") // The next call retries.
			return
		}
	}
}

// failoverGapEvents returns the event for a pause that has just ended, unless the history has it. pause may be nil.
func failoverGapEvents(pause *consensus.Pause, history []registry.HistoryEvent, now time.Time) []registry.HistoryEvent {
	isRecorded := func(e registry.HistoryEvent) bool {
		return e.Kind == registry.KindFailoverGap && e.At.After(pause.From)
	}
	if pause == nil || now.Sub(pause.To) > time.Minute || slices.ContainsFunc(history, isRecorded) {
		return nil
	}

	// The last leader ran for up to a minute after its last command, so this is an upper bound.
	minutes := int(math.Ceil(pause.To.Sub(pause.From).Minutes()))
	return []registry.HistoryEvent{{Kind: registry.KindFailoverGap, Values: []string{strconv.Itoa(minutes)}}}
}
