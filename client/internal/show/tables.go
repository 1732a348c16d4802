package show

import (
	"cmp"
	"fmt"
	"io"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Maps prints the maps. before is an earlier reading, for the writes a second.
func Maps(w io.Writer, before, now []wire.MapView, since time.Duration) error {
	writes := map[protocol.MapID]protocol.Seq{}
	for _, g := range before {
		writes[g.Map] = g.Size.Writes
	}
	t := newTable(w, "MAP", "PRIMARY", "IN SYNC", "KEYS", "SIZE", "WRITES/S")
	for _, g := range now {
		rate := 0.0
		if was, ok := writes[g.Map]; ok && g.Size.Writes >= was {
			rate = float64(g.Size.Writes-was) / since.Seconds()
		}
		if g.Hidden {
			g.Name += " (restore not finished)"
		}
		t.row(g.Name, orNone(g.Primary), strings.Join(g.InSync, ", "), fmt.Sprint(g.Size.Keys), protocol.Size(g.Size.Bytes), fmt.Sprintf("%.0f", rate))
	}
	return t.end()
}

// Settings prints the cluster's settings.
func Settings(w io.Writer, all []protocol.Setting) error {
	t := newTable(w, "SETTING", "VALUE", "MEANING")
	for _, s := range all {
		t.row(s.Name, s.Value, s.Meaning)
	}
	return t.end()
}

// Users prints the users.
func Users(w io.Writer, all wire.Users) error {
	t := newTable(w, "USER", "CAN", "MAP", "PASSWORDS")
	for _, u := range all.Users {
		t.row(u.Name, string(u.Can), cmp.Or(u.Map, "all"), fmt.Sprint(u.Passwords))
	}
	return t.end()
}
