package show

import (
	"cmp"
	"fmt"
	"io"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Settings prints the cluster's settings.
func Settings(w io.Writer, all []protocol.Setting) error {
	t := newTable(w, "SETTING", "VALUE", "MEANING")
	for _, s := range all {
		t.row(s.Name, s.Value, s.Description)
	}
	return t.flush()
}

// Users prints the users, with one row for each grant.
func Users(w io.Writer, all wire.Users) error {
	t := newTable(w, "USER", "PERMISSION", "MAP", "PASSWORDS")
	for _, u := range all.Users {
		if len(u.Grants) == 0 {
			t.row(u.Name, "none", "-", fmt.Sprint(u.Passwords))
		}
		for _, g := range u.Grants {
			name := g.Map
			if name == protocol.AllMaps {
				name = "all maps" // A map can be named "all".
			}
			t.row(u.Name, string(g.Permission), name+deletedSuffix(g), fmt.Sprint(u.Passwords))
		}
	}
	return t.flush()
}

// Access describes a user's grants in one line.
func Access(grants []protocol.GrantStatus) string {
	var phrases []string
	for _, g := range grants {
		phrases = append(phrases, g.String()+deletedSuffix(g))
	}
	return cmp.Or(oneLine(strings.Join(phrases, ", ")), "no access")
}

func deletedSuffix(g protocol.GrantStatus) string {
	if g.Deleted {
		return " (deleted)"
	}
	return ""
}
