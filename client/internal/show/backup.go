package show

import (
	"fmt"
	"io"
	"strings"
	"time"

	"understudy.example/client/internal/archive"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/protocol"
)

// Backup prints the result of a backup or a restore. verb begins each line, such as "saved" or "restored".
func Backup(w io.Writer, verb string, r backup.Result) error {
	var text strings.Builder
	for _, m := range r.Maps {
		fmt.Fprintf(&text, "%s map %s", verb, m.Name)
		if m.Revision != 0 {
			fmt.Fprintf(&text, " at revision %s", m.Revision)
		}
		fmt.Fprintf(&text, ", keys: %d", m.Keys)

		if m.Internal > 0 {
			fmt.Fprintf(&text, " (%d internal)", m.Internal)
		}
		if m.Leased > 0 {
			fmt.Fprintf(&text, ", with a lease: %d", m.Leased)
		}
		if m.Expiring > 0 {
			fmt.Fprintf(&text, ", with a deadline: %d", m.Expiring)
		}
		if m.Overwritten > 0 {
			fmt.Fprintf(&text, " (%d overwritten)", m.Overwritten)
		}
		if m.Identical > 0 {
			fmt.Fprintf(&text, ", skipped as identical: %d", m.Identical)
		}
		if m.Kept > 0 {
			fmt.Fprintf(&text, ", skipped as different: %d", m.Kept)
		}
		if m.SkippedExpired > 0 {
			fmt.Fprintf(&text, ", skipped as expired: %d", m.SkippedExpired)
		}
		if m.SkippedLeased > 0 {
			fmt.Fprintf(&text, ", skipped with a lease: %d", m.SkippedLeased)
		}
		for _, database := range m.OmittedCaches {
			fmt.Fprintf(&text, ", without the cache in database %d", database)
		}

		if m.Node != "" {
			text.WriteString(", read from " + m.Node)
		}
		if m.RetainedMap != "" {
			text.WriteString("; its previous keys are in map " + m.RetainedMap)
		}
		text.WriteString("\n")
	}
	if r.Settings {
		fmt.Fprintf(&text, "%s settings and users: %d\n", verb, r.Users)
	}
	if r.Location != "" {
		fmt.Fprintf(&text, "%s backup %s\n", verb, r.Location)
	}
	writeGaps(&text, r)
	for _, note := range r.Notes {
		text.WriteString(note + "\n")
	}
	_, err := io.WriteString(w, text.String())
	return err
}

// writeGaps describes what is or may be missing from a backup.
func writeGaps(text *strings.Builder, r backup.Result) {
	switch node := oneLine(r.SourceNode); {
	case node == "" || !r.Settings:
	case r.NodeRestarted:
		fmt.Fprintf(text, "the backup was taken without a monitor, after %s restarted: it contains only that "+
			"node's maps, possibly stale users, and the default settings\n", node)
	default:
		fmt.Fprintf(text, "the backup was taken without a monitor: the map list, users and settings "+
			"come from %s and may be stale\n", node)
	}
	if r.Restoring {
		text.WriteString("the backup was taken during a cluster restore: it may be missing keys, maps or users\n")
	}
	for _, name := range r.MaybeStale {
		fmt.Fprintf(text, "map %s may be stale: it was read from a replica that no primary confirmed\n", name)
	}
	for _, m := range r.Missing {
		fmt.Fprintf(text, "the backup is missing map %s: %s\n", m.Map, oneLine(m.Reason))
		if len(m.Users) > 0 {
			fmt.Fprintf(text, "the grants for map %s were not restored for these users: %s\n",
				m.Map, strings.Join(m.Users, ", "))
		}
	}
}

// Backups prints the backups in an archive.
func Backups(w io.Writer, backups []archive.Backup) error {
	t := newTable(w, "TIME", "SIZE", "COMPLETE", "BACKUP")
	for _, b := range backups {
		complete := "no"
		if b.Complete {
			complete = "yes"
		}
		t.row(b.Time.Format(time.RFC3339), protocol.FormatSize(b.Bytes), complete, b.Location)
	}
	return t.flush()
}

// BackupContents prints the result of verifying a backup.
func BackupContents(w io.Writer, c backup.Contents) error {
	state := "is intact"
	if len(c.CorruptCollections) > 0 {
		state = "contains unreadable collections"
	}

	createdAt := c.CreatedAt.UTC().Format(time.RFC3339)
	_, err := fmt.Fprintf(w, "the backup %s, taken at %s by release %s\n", state, createdAt, oneLine(c.Release))
	if err != nil {
		return err
	}
	return Backup(w, "found", c.Result)
}

const (
	progressInterval = 200 * time.Millisecond
	// clearLine moves the cursor to the start of the line and erases it.
	clearLine = "\r\x1b[K"
)

// Progress displays backup or restore progress on a single terminal line. It is not safe for concurrent use.
type Progress struct {
	tty       io.Writer // the raw terminal, since escaping would disable clearLine; nil if there is none
	lastShown time.Time
}

// NewProgress returns a Progress that writes to w, a result of [Terminal]. It is silent if w is a file or pipe.
func NewProgress(w io.Writer) *Progress {
	t, _ := w.(terminal)
	return &Progress{tty: t.w}
}

// Show displays the number of keys processed in a map, at most five times per second.
func (p *Progress) Show(verb, name string, done, total int) {
	if p.beginUpdate() {
		fmt.Fprintf(p.tty, "%s%s map %s: %d of %d keys", clearLine, verb, escapeControls(name), done, total)
	}
}

// ShowVerified is like Show, for the number of bytes verified in a backup.
func (p *Progress) ShowVerified(done, total int64) {
	if p.beginUpdate() {
		fmt.Fprintf(p.tty, "%sverifying backup: %d of %d MiB", clearLine, done>>20, total>>20)
	}
}

// ShowText is like Show, for any line of text.
func (p *Progress) ShowText(text string) {
	if p.beginUpdate() {
		fmt.Fprint(p.tty, clearLine, oneLine(text))
	}
}

// beginUpdate reports whether the line is due for an update, and if so starts the next interval.
func (p *Progress) beginUpdate() bool {
	if p.tty == nil || time.Since(p.lastShown) < progressInterval {
		return false
	}
	p.lastShown = time.Now()
	return true
}

// End erases the progress line.
func (p *Progress) End() {
	if !p.lastShown.IsZero() {
		fmt.Fprint(p.tty, clearLine)
	}
}
