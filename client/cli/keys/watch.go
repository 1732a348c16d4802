package keys

import (
	"context"
	"encoding/base64"
	"unicode/utf8"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// watchCommand implements watch.
type watchCommand struct {
	prefix  string
	mapName string
}

func (c *watchCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:     "watch [PREFIX]",
		Short:   "Print keys, then every change until interrupted",
		MaxArgs: 1,
		MapName: &c.mapName,
		Check:   c.check,
		Route:   framework.ToAny,
	}
}

func (c *watchCommand) check(line framework.CommandLine) (err error) {
	c.prefix, err = parsePrefix(line.Operand())
	return err
}

// Run prints all keys and then every change until interrupted. After the first response, a timeout only warns.
func (c *watchCommand) Run(ctx context.Context, s framework.Session) error {
	o := s.LibraryOptions()
	o.RequestTimeout = s.Timeout
	o.Log = s.WarningLog() // without warnings, an outage would look like an idle map
	client, err := understudy.Open(o)
	if err != nil {
		return err
	}
	defer client.Close()

	err = s.UseMap(ctx, client, c.mapName, func(client *understudy.Client) error { return c.printEvents(ctx, s, client) })
	return framework.IgnoreInterrupt(ctx, err)
}

// printEvents prints events until the watch ends.
func (c *watchCommand) printEvents(ctx context.Context, s framework.Session, client *understudy.Client) error {
	started := false
	for event, err := range client.Watch(ctx, c.prefix) {
		if err != nil {
			return err
		}

		if event.Reset && started {
			s.Notify("the watch was interrupted; listing all keys again")
		}
		started = true
		if err := printWatchEvent(s, event); err != nil {
			return err
		}
	}
	return nil
}

// printWatchEvent prints an event as one JSON line, or as one text line per key.
func printWatchEvent(s framework.Session, e understudy.Event) error {
	eventRevision := ""
	if e.Revision > 0 {
		eventRevision = e.Revision.String()
	}
	if s.JSON {
		return show.JSONLine(s.Stdout, watchEvent{e.Snapshot, e.Reset, e.Complete, eventRevision, keyChanges(e)})
	}

	for _, c := range e.Changes {
		verb, revision := "set", eventRevision
		switch {
		case e.Snapshot:
			verb, revision = "exists", c.Revision.String()
		case c.Deleted:
			verb = "deleted"
		}
		if err := show.ChangeLine(s.Stdout, revision, verb, c.Key, c.Value); err != nil {
			return err
		}
	}
	return nil
}

// watchEvent is the JSON form of a watch event.
type watchEvent struct {
	Snapshot bool             `json:"snapshot,omitempty"`
	Reset    bool             `json:"reset,omitempty"`
	Complete bool             `json:"complete,omitempty"`
	Revision string           `json:"revision,omitempty"`
	Changes  []wire.KeyChange `json:"changes"`
}

// keyChanges converts an event's changes to their JSON form, encoding non-UTF-8 values as base64.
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
