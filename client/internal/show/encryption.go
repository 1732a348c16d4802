package show

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"understudy.example/pkg/transport/wire"
)

// encryption prints which processes have which line of the secret, unless all have the same, and
// who comes without encryption.
func encryption(w io.Writer, c wire.Cluster) error {
	var all, lines, plain []string
	having := map[string][]string{} // processes by line
	for _, p := range processes(c) {
		all = append(all, p.name)
		for _, line := range p.Lines {
			if having[line] == nil {
				lines = append(lines, line)
			}
			having[line] = append(having[line], p.name)
		}
		for _, host := range p.Plain {
			plain = append(plain, host+" at "+p.name)
		}
	}
	if len(lines) > 1 {
		fmt.Fprintln(w)
		t := newTable(w, "SECRET", "PROCESSES")
		for _, line := range lines {
			names := strings.Join(having[line], ", ")
			if slices.Equal(having[line], all) {
				names = "all"
			}
			t.row(line, names)
		}
		if err := t.end(); err != nil {
			return err
		}
	}
	if len(plain) == 0 {
		return nil
	}
	_, err := fmt.Fprintf(w, "\nwithout encryption in the last ten minutes: %s\n", strings.Join(plain, ", "))
	return err
}

// secured is a process with its encryption.
type secured struct {
	name string
	wire.Encryption
}

// processes returns the running processes. Those without a secret have the line "none".
func processes(c wire.Cluster) (all []secured) {
	add := func(name string, e *wire.Encryption) {
		if e == nil {
			e = &wire.Encryption{Lines: []string{"none"}}
		}
		all = append(all, secured{name, *e})
	}
	for _, m := range c.Monitors {
		if m.Reachable {
			add(m.Name, m.Encryption)
		}
	}
	for _, n := range c.Nodes {
		if n.HeartbeatAgeMS >= 0 && !n.Removed {
			add(n.Name, n.Encryption)
		}
	}
	return all
}
