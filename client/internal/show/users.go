package show

import (
	"cmp"
	"fmt"
	"io"

	"understudy.example/pkg/transport/wire"
)

// Users prints the users.
func Users(w io.Writer, all wire.Users) error {
	t := newTable(w, "USER", "CAN", "MAP", "PASSWORDS")
	for _, u := range all.Users {
		t.row(u.Name, string(u.Can), cmp.Or(u.Map, "all"), fmt.Sprint(u.Passwords))
	}
	return t.end()
}
