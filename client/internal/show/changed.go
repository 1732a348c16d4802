package show

import (
	"fmt"
	"io"

	"understudy.example/pkg/transport/wire"
)

// PrimaryChanged prints the result of a change of the primary. Without a kind, none was needed.
func PrimaryChanged(w io.Writer, c wire.PrimaryChanged) error {
	if c.Kind == "" {
		_, err := fmt.Fprintf(w, "%s is the primary already\n", c.To)
		return err
	}
	_, err := fmt.Fprintf(w, "%s took over from %s in epoch %d (%s)%s\n", c.To, c.From, c.Epoch, c.Kind, steps(c.TimelineMS))
	if err == nil && c.Loss != "" {
		_, err = fmt.Fprintln(w, "lost: "+c.Loss)
	}
	return err
}
