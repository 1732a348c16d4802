package show

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"

	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// History prints the cluster's history, oldest event first.
func History(w io.Writer, h wire.History) error {
	t := newTable(w, "TIME", "KIND", "MAP", "EPOCH", "NODE", "DETAIL")
	for _, e := range h.Events {
		epoch := ""
		if e.Epoch > 0 {
			epoch = num(e.Epoch)
		}
		t.row(e.At.UTC().Format("2006-01-02 15:04:05.000Z"), e.Kind, e.MapName, epoch, e.Node, e.Detail+timeline(e))
	}
	return t.end()
}

// timeline returns the steps of a failover in their order.
func timeline(e registry.HistoryEvent) string {
	text := steps(e.TimelineMS)
	if e.Held > 0 {
		text += fmt.Sprintf(", %d requests held", e.Held)
	}
	return text
}

// steps returns the duration of a change of the primary, and the time of each step.
func steps(ms map[string]float64) string {
	if len(ms) == 0 {
		return ""
	}
	names := slices.SortedFunc(maps.Keys(ms), func(a, b string) int {
		return cmp.Or(cmp.Compare(ms[a], ms[b]), cmp.Compare(a, b))
	})
	for i, name := range names {
		names[i] = fmt.Sprintf("%s %.0f ms", name, math.Round(ms[name]))
	}
	return fmt.Sprintf(" in %d ms (%s)", registry.DurationMS(ms), strings.Join(names, ", "))
}
