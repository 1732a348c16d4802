// Package show formats the client's results as tables, text or JSON. It sends no requests.
//
// Most functions are named after the subcommand whose result they print; [Status] is the largest. Keys, values and many
// other strings are untrusted input, so control characters are escaped on terminals; see [Terminal].
//
// The package may import pkg and the CLI's other packages, except cli.
package show

import (
	"cmp"
	"fmt"
	"io"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"
)

// table collects rows and writes them in aligned columns.
type table struct{ w *tabwriter.Writer }

func newTable(w io.Writer, columns ...string) table {
	t := table{tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)}
	t.row(columns...)
	return t
}

// row adds a row. An empty cell is shown as "-".
func (t table) row(cells ...string) {
	for i, c := range cells {
		c = cmp.Or(c, "-")
		cells[i] = oneLine(c) // tabs and newlines would break the columns
	}
	fmt.Fprintln(t.w, strings.Join(cells, "\t")) // buffered; flush reports any error
}

func (t table) flush() error { return t.w.Flush() }

func num[T ~uint32 | ~uint64](n T) string { return strconv.FormatUint(uint64(n), 10) }

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

func orNone(s string) string { return cmp.Or(s, "(none)") }

func timestamp(at time.Time) string { return at.UTC().Format("2006-01-02 15:04:05.000Z") }
