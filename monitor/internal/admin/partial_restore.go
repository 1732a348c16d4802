package admin

import (
	"context"
	"strconv"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// Any writer can report a partial restore, and a script may run one for each key. So that they do not displace the
// failovers from the history, it takes at most maxPartialRestoreEvents in partialRestoreWindow. All are audited.
const (
	maxPartialRestoreEvents = registry.MaxHistory / 10
	partialRestoreWindow    = 24 * time.Hour
)

// recordPartialRestore adds a restore of selected keys to the history. The event needs no feature level, because older
// monitors store and display events of any kind. It names no keys, because the history cannot be erased.
func recordPartialRestore(ctx context.Context, req *request, msg wire.PartialRestore) (any, error) {
	req.params = auditParams{
		Name: problem.Truncate(msg.Name, wire.MaxSelection), Selection: problem.Truncate(msg.Selection, wire.MaxSelection),
		Finished: msg.Finished, Keys: msg.Keys, Overwritten: msg.Overwritten,
	}

	// A user must not learn whether a map exists that it cannot write.
	reg := req.Store.State()
	cfg, err := reg.MapByName(msg.Name)
	if err != nil && req.Users.CheckReadAll(req.r.Context()) == nil {
		return nil, err
	}
	if err != nil || req.Users.CheckWrite(req.r.Context(), cfg.Map) != nil {
		return nil, problem.Errorf(problem.Forbidden, "recording a restore requires permission to write to its map")
	}

	if countPartialRestoreEvents(reg.History, time.Now().Add(-partialRestoreWindow)) >= maxPartialRestoreEvents {
		return struct{}{}, nil
	}

	event := registry.HistoryEvent{Kind: registry.KindKeyRestoreStarted, Map: cfg.Map, By: req.operator}
	if msg.Finished {
		event.Kind = registry.KindKeysRestored
		event.Values = []string{strconv.Itoa(msg.Keys), strconv.Itoa(msg.Overwritten)}
	}
	_, err = req.apply(ctx, registry.Command{RecordEvent: &event})
	return struct{}{}, err
}

func countPartialRestoreEvents(history []registry.HistoryEvent, since time.Time) (count int) {
	for _, e := range history {
		if (e.Kind == registry.KindKeyRestoreStarted || e.Kind == registry.KindKeysRestored) && e.At.After(since) {
			count++
		}
	}
	return count
}
