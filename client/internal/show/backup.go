package show

import (
	"fmt"
	"io"
	"strings"
	"time"

	"understudy.example/client/backup"
)

// Backup prints what was saved or restored. did is one of these two words.
func Backup(w io.Writer, did string, r backup.Result) error {
	var text strings.Builder
	for _, m := range r.Maps {
		fmt.Fprintf(&text, "%s map %s at revision %s, keys: %d", did, m.Name, m.Revision, m.Keys)
		if m.Node != "" {
			text.WriteString(", read from " + m.Node)
		}
		if m.Kept != "" {
			text.WriteString("; its former keys are in map " + m.Kept)
		}
		text.WriteString("\n")
	}
	if r.Settings {
		fmt.Fprintf(&text, "%s the settings, and users: %d\n", did, r.Users)
	}
	_, err := io.WriteString(w, text.String())
	return err
}

const (
	progressEvery = 200 * time.Millisecond
	clearLine     = "\r\x1b[K"
)

// Progress is a line of a terminal that is written again and again.
type Progress struct {
	to    io.Writer // nil: there is no terminal
	shown time.Time
}

// NewProgress takes what [Terminal] has returned. Files and pipes get no progress.
func NewProgress(w io.Writer) *Progress {
	t, _ := w.(terminal)
	return &Progress{to: t.w}
}

// Show says how many keys of a map are done.
func (p *Progress) Show(doing, name string, done, of int) {
	if p.to != nil && time.Since(p.shown) >= progressEvery {
		p.shown = time.Now()
		fmt.Fprintf(p.to, "%s%s map %s: %d of %d keys", clearLine, doing, visible(name), done, of)
	}
}

// End removes the line.
func (p *Progress) End() {
	if !p.shown.IsZero() {
		fmt.Fprint(p.to, clearLine)
	}
}
