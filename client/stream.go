package main

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"time"
	"unicode/utf8"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// events prints the primary and new events until it is interrupted.
func (a action) events(ctx context.Context) error {
	known := map[protocol.MapID]wire.PrimaryEvent{}
	err := a.api.Events(ctx, func(e admin.Event) error {
		if a.in.json {
			return show.Line(a.Stdout, e)
		}
		if e.History != nil {
			return show.HistoryLine(a.Stdout, *e.History)
		}
		now := *e.Primary
		now.Version = 0 // it is internal, so do not print its changes
		if now == known[now.Map] {
			return nil
		}
		known[now.Map] = now
		return show.PrimaryLine(a.Stdout, time.Now(), now)
	})
	return untilInterrupted(ctx, err)
}

// untilInterrupted returns nil after Ctrl-C, which is the normal end of these actions.
func untilInterrupted(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// watch prints all keys, and then every change, until it is interrupted. The timeout applies
// only to the first answer.
func (a action) watch(ctx context.Context) error {
	o := a.library()
	o.Log = a.warnings() // without it, an outage would look like a map without changes
	c, err := understudy.Open(o)
	if err != nil {
		return err
	}
	defer c.Close()
	waiting, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	alarm := time.AfterFunc(a.in.timeout, func() {
		stop(problem.Errorf(problem.NoPrimary, "no answer within %s: see client -status", a.in.timeout))
	})
	defer alarm.Stop()
	ended := func(err error) error {
		if errors.Is(err, context.Canceled) {
			err = context.Cause(waiting)
		}
		return untilInterrupted(ctx, err)
	}
	if a.in.mapName != "" {
		if c, err = c.Map(waiting, a.in.mapName); err != nil {
			return ended(err)
		}
	}
	begun := false
	for event, err := range c.Watch(waiting, a.in.prefix) {
		if err != nil {
			return ended(err)
		}
		alarm.Stop()
		if event.Reset && begun {
			fmt.Fprintln(a.Stderr, "client: the list of keys was interrupted and starts again")
		}
		begun = true
		if err := a.showEvent(event); err != nil {
			return err
		}
	}
	return nil
}

// watched is an event of -watch as JSON.
type watched struct {
	Snapshot bool             `json:"snapshot,omitempty"`
	Reset    bool             `json:"reset,omitempty"`
	Complete bool             `json:"complete,omitempty"`
	Revision string           `json:"revision,omitempty"`
	Changes  []wire.KeyChange `json:"changes"`
}

func (a action) showEvent(e understudy.Event) error {
	at := ""
	if e.Revision > 0 {
		at = e.Revision.String()
	}
	if a.in.json {
		return show.Line(a.Stdout, watched{e.Snapshot, e.Reset, e.Complete, at, keyChanges(e)})
	}
	for _, c := range e.Changes {
		did, when := "set", at
		switch {
		case e.Snapshot:
			did, when = "is", c.Revision.String()
		case c.Deleted:
			did = "deleted"
		}
		if err := show.ChangeLine(a.Stdout, when, did, c.Key, c.Value); err != nil {
			return err
		}
	}
	return nil
}

func keyChanges(e understudy.Event) []wire.KeyChange {
	out := make([]wire.KeyChange, 0, len(e.Changes))
	for _, c := range e.Changes {
		k := wire.KeyChange{Key: kv.KeyText(c.Key), Deleted: c.Deleted}
		switch {
		case c.Deleted:
		case utf8.Valid(c.Value):
			k.Value = new(string(c.Value))
		default:
			k.Base64 = new(base64.StdEncoding.EncodeToString(c.Value))
		}
		out = append(out, k)
	}
	return out
}
