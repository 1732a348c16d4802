package admin

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// Event is a change of the primary, or a new event of the history. Exactly one of the fields is
// set.
type Event struct {
	Primary *wire.PrimaryEvent     `json:"primary,omitempty"`
	History *registry.HistoryEvent `json:"history,omitempty"`
}

// Events calls handle with the primary of each map, and then with each new event, until ctx ends or handle returns an
// error. If a monitor stops sending, it continues at the next monitor. The error is an [UnreachableError] if no
// monitor answers within the timeout.
func (c *Client) Events(ctx context.Context, handle func(Event) error) error {
	// After an error of OnEvent, the stream would go on at the next monitor. OnLost returns fatalErr to end it instead.
	var fatalErr error
	lastReceived := time.Now()
	primaries := map[protocol.MapID]wire.PrimaryEvent{}
	stream := web.EventStream{HTTP: c.http, Monitors: c.monitors}
	stream.OnEvent = func(_ string, block web.Event) error {
		lastReceived = time.Now()
		var e Event
		e, fatalErr = parseEvent(block)
		if fatalErr != nil || e == (Event{}) {
			return fatalErr
		}
		if p := e.Primary; p != nil {
			// Each monitor begins with the current primaries, which the previous monitor may have sent already.
			if *p == primaries[p.Map] {
				return nil
			}
			primaries[p.Map] = *p
		}
		fatalErr = handle(e)
		return fatalErr
	}
	stream.OnLost = func(_ string, err error) error {
		switch {
		case fatalErr != nil:
			return fatalErr
		case web.StatusOf(err) < http.StatusInternalServerError:
			return err // Every other monitor would refuse the request too.
		case time.Since(lastReceived) >= c.timeout:
			return &UnreachableError{Monitors: c.monitors, Cause: rootCause(ctx, err), advice: c.advice}
		}
		return nil
	}
	return stream.Run(ctx)
}

// parseEvent returns the event in a block of the stream. For a block of any other kind it returns the zero Event.
func parseEvent(block web.Event) (e Event, err error) {
	switch block.Name {
	case wire.EventPrimary:
		err = json.Unmarshal(block.Data, &e.Primary)
	case wire.EventHistory:
		err = json.Unmarshal(block.Data, &e.History)
	}
	if err != nil {
		err = fmt.Errorf("invalid JSON in event (is this a monitor of the same release?): %w", err)
	}
	return e, err
}
