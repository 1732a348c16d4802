package show

import (
	"fmt"
	"io"
	"strings"
	"time"
	"unicode/utf8"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// HistoryLine prints one event of the history.
func HistoryLine(w io.Writer, e registry.HistoryEvent) error {
	name, epoch := "", ""
	if e.MapName != "" {
		name = "map " + e.MapName + ", "
	}
	if e.Epoch > 0 {
		epoch = fmt.Sprintf(" (%sepoch %d)", name, e.Epoch)
	}
	_, err := fmt.Fprintf(w, "%s  %s: %s%s%s\n", stamp(e.At), e.Kind, oneLine(e.Detail), epoch, timeline(e))
	return err
}

// PrimaryLine prints the current primary of a map. Only the default map is not named.
func PrimaryLine(w io.Writer, at time.Time, e wire.PrimaryEvent) error {
	text := fmt.Sprintf("primary is %s at %s, epoch %d", e.Name, e.Address, e.Epoch)
	switch {
	case e.Dropped:
		text = "it was dropped"
	case e.Name == "":
		text = "there is no primary"
	case !e.Serving:
		text += ", not serving"
	}
	if e.Map != protocol.DefaultMap {
		text = "map " + e.MapName + ": " + text
	}
	_, err := fmt.Fprintf(w, "%s  %s\n", stamp(at), text)
	return err
}

func stamp(at time.Time) string { return at.UTC().Format("2006-01-02 15:04:05.000Z") }

// ChangeLine prints the change of a key. It prints the length of a value that is not text.
func ChangeLine(w io.Writer, at, did, key string, value []byte) error {
	text := ""
	switch {
	case value == nil:
	case utf8.Valid(value):
		text = " = " + oneLine(string(value))
	default:
		text = fmt.Sprintf(" = (%d bytes)", len(value))
	}
	_, err := fmt.Fprintf(w, "%-10s %-7s %s%s\n", at, did, oneLine(kv.KeyText(key)), text)
	return err
}

// oneLine replaces characters that would break the line, and control codes.
func oneLine(text string) string {
	return visible(strings.NewReplacer("\t", " ", "\n", " ", "\r", " ").Replace(text))
}
