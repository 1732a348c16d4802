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

// Events passes the primary, and then all new events, to take, until ctx ends or take returns
// an error. If a monitor stops sending, it continues at the next monitor. The error is an
// [Unreachable] if no monitor answers within the timeout.
func (c *Client) Events(ctx context.Context, take func(Event) error) error {
	var final error
	heard, primaries := time.Now(), map[protocol.MapID]wire.PrimaryEvent{}
	f := web.EventStream{HTTP: c.http, Monitors: c.monitors}
	f.Take = func(_ string, block web.Event) error {
		heard = time.Now()
		var e Event
		if e, final = parse(block); final != nil || e == (Event{}) {
			return final
		}
		if p := e.Primary; p != nil {
			if *p == primaries[p.Map] { // the last monitor has sent it
				return nil
			}
			primaries[p.Map] = *p
		}
		final = take(e)
		return final
	}
	f.Lost = func(_ string, why error) error {
		switch {
		case final != nil:
			return final
		case web.StatusOf(why) < http.StatusInternalServerError:
			return why // every monitor would refuse it
		case time.Since(heard) >= c.timeout:
			return &Unreachable{Monitors: c.monitors, Cause: cause(ctx, why)}
		}
		return nil
	}
	return f.Run(ctx)
}

// parse returns the event in a block of the stream; none if there is none of these kinds.
func parse(block web.Event) (e Event, err error) {
	switch block.Name {
	case wire.EventPrimary:
		err = json.Unmarshal(block.Data, &e.Primary)
	case wire.EventHistory:
		err = json.Unmarshal(block.Data, &e.History)
	}
	if err != nil {
		err = fmt.Errorf("an event is not the expected JSON (is this a monitor of the same release?): %w", err)
	}
	return e, err
}
