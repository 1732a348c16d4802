package show

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"

	"understudy.example/client/operations/usage"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// mapColumn is a column of [Maps].
type mapColumn struct {
	title string
	cell  func(wire.MapStatus) string
	// isNeeded reports whether a map's cell tells something. If it is nil, the column always appears.
	isNeeded func(wire.MapStatus) bool
}

// Maps prints the list of maps.
func Maps(w io.Writer, maps []wire.MapStatus) error {
	hasGrowth := func(m wire.MapStatus) bool { return m.Growth.BytesPerDay != nil }
	columns := []mapColumn{
		{"MAP", mapName, nil},
		{"PRIMARY", mapPrimary, nil},
		{"IN SYNC", func(m wire.MapStatus) string { return strings.Join(m.InSync, ", ") }, func(m wire.MapStatus) bool {
			return len(m.InSync) != 2 || !slices.Equal(m.InSync, maps[0].InSync)
		}},
		{"KEYS", func(m wire.MapStatus) string { return fmt.Sprint(m.Size.ClientKeys()) }, nil},
		{"SIZE", func(m wire.MapStatus) string { return protocol.FormatSize(m.Size.Bytes) }, nil},
		{"LIMIT", mapLimit, nil},
		{"PER DAY", mapRate, hasGrowth},
		{"FULL IN", mapDaysLeft, hasGrowth},
		{"PROXIES", func(m wire.MapStatus) string { return strings.Join(m.ProxyHosts, ", ") }, nil},
	}
	columns = slices.DeleteFunc(columns, func(c mapColumn) bool {
		return c.isNeeded != nil && !slices.ContainsFunc(maps, c.isNeeded)
	})

	cells := make([]string, len(columns))
	for i, c := range columns {
		cells[i] = c.title
	}
	t := newTable(w, cells...)
	for _, m := range maps {
		for i, c := range columns {
			cells[i] = c.cell(m)
		}
		t.row(cells...)
	}
	return t.flush()
}

func mapName(m wire.MapStatus) string {
	if m.Hidden {
		return m.Name + " (restore unfinished)"
	}
	return m.Name
}

func mapPrimary(m wire.MapStatus) string {
	if m.Pinned {
		return m.Primary + " (pinned)"
	}
	return orNone(m.Primary)
}

func mapLimit(m wire.MapStatus) string {
	if limit := cmp.Or(m.Size.MaxBytes, m.Limit); limit > 0 {
		return protocol.FormatSize(limit)
	}
	return "none"
}

func mapRate(m wire.MapStatus) string {
	switch rate := m.Growth.BytesPerDay; {
	case rate == nil:
		return ""
	case *rate < 0:
		return "-" + protocol.FormatSize(-*rate)
	default:
		return "+" + protocol.FormatSize(*rate)
	}
}

func mapDaysLeft(m wire.MapStatus) string {
	const years = 10

	switch days := m.Growth.DaysLeft; {
	case days == nil:
		return ""
	case *days == 0:
		return "under a day"
	case *days == 1:
		return "1 day"
	case *days > years*365:
		return fmt.Sprint("over ", years, " years")
	default:
		return fmt.Sprint(*days, " days")
	}
}

// Usage prints the prefixes that take a map's memory.
func Usage(w io.Writer, r usage.Report) error {
	t := newTable(w, "DB", "PREFIX", "KEYS", "SIZE", "WITHOUT TTL", "LARGEST KEY")
	row := func(database, prefix string, totals usage.Totals, largest string) {
		t.row(database, prefix, fmt.Sprint(totals.Keys), protocol.FormatSize(totals.Bytes), fmt.Sprint(totals.WithoutTTL), largest)
	}

	for _, g := range r.Groups {
		largest := fmt.Sprintf("%s (%s)", shorten(g.LargestKey), protocol.FormatSize(g.LargestBytes))
		row(fmt.Sprint(g.Database), cmp.Or(shorten(g.Prefix), "(no delimiter)"), g.Totals, largest)
	}
	if r.OtherPrefixes > 0 {
		row("", fmt.Sprintf("(%d more)", r.OtherPrefixes), r.Rest, "")
	}
	return t.flush()
}

// shorten keeps one long key from widening a table.
func shorten(key string) string { return protocol.SanitizeLine(key, 80) }
