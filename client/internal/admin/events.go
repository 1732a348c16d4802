package admin

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// Event is a primary change or a new history event. Exactly one field is set.
type Event struct {
	Primary *wire.PrimaryEvent     `json:"primary,omitempty"`
	History *registry.HistoryEvent `json:"history,omitempty"`
}

// Events calls handle with each map's primary and then with each new event, until ctx is done or handle fails. If a
// monitor stops sending, it switches to the next one. It returns an [UnreachableError] if no monitor responds within
// the timeout.
func (c *Client) Events(ctx context.Context, handle func(Event) error) error {
	// An OnEvent error would only make the stream reconnect to the next monitor, so OnDisconnect returns fatalErr to stop
	// it.
	var fatalErr error
	var failures addrlist.Failures
	lastReceived := time.Now()
	primaries := map[protocol.MapID]wire.PrimaryEvent{}
	stream := httpx.EventStream{HTTP: c.http, Monitors: c.monitors}
	stream.OnEvent = func(_ string, event httpx.Event) error {
		lastReceived = time.Now()
		failures = nil
		var e Event
		e, fatalErr = parseEvent(event)
		if fatalErr != nil || e == (Event{}) {
			return fatalErr
		}
		if p := e.Primary; p != nil {
			// Each stream starts with the current primaries, which the previous monitor may already have sent.
			if *p == primaries[p.Map] {
				return nil
			}
			primaries[p.Map] = *p
		}
		fatalErr = handle(e)
		return fatalErr
	}
	stream.OnDisconnect = func(monitor string, err error) error {
		failures.Add(monitor, err)
		switch {
		case fatalErr != nil:
			return fatalErr
		case httpx.ErrorStatus(err) < http.StatusInternalServerError && problem.CodeOf(err) != problem.Unauthenticated:
			return err // the other monitors would reject the request too
		case time.Since(lastReceived) >= c.timeout || failures.ArePermanent(c.monitors):
			return c.unreachableError(failures)
		}
		return nil
	}
	return stream.Run(ctx)
}

// parseEvent decodes a server-sent event. It returns the zero Event for other event types.
func parseEvent(event httpx.Event) (e Event, err error) {
	switch event.Name {
	case wire.EventPrimary:
		err = json.Unmarshal(event.Data, &e.Primary)
	case wire.EventHistory:
		err = json.Unmarshal(event.Data, &e.History)
	}
	if err != nil {
		err = fmt.Errorf("invalid JSON in event (is this a monitor of the same release?): %w", err)
	}
	return e, err
}
