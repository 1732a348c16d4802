package trials

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
)

// Row holds all trials of one fault kind over one access path.
type Row struct {
	Kind    string  `json:"kind"`
	Path    string  `json:"way"`
	Rival   bool    `json:"rival,omitempty"` // Path names another store
	Trials  []Trial `json:"trials"`
	Summary Summary `json:"summary"`
}

// Summary aggregates the trials of a row. Times are in milliseconds.
type Summary struct {
	Requests      int    `json:"requests"` // successful requests
	Failed        int    `json:"failed"`
	Lost          int    `json:"lost"`
	Duplicated    int    `json:"doubled"`
	Stale         int    `json:"stale"`
	Pause         Spread `json:"longest_pause_ms"` // longest pause of any worker per trial
	WritePause    Spread `json:"write_pause_ms"`
	ReadPause     Spread `json:"read_pause_ms"`
	RejoinPause   Spread `json:"return_pause_ms"`
	Outage        Spread `json:"outage_ms"`
	BaselinePause Spread `json:"quiet_pause_ms"`
}

// Spread is the median and maximum over a set of trials.
type Spread struct {
	Median float64 `json:"median"`
	Worst  float64 `json:"worst"`
}

// Summarize computes the summary from the trials.
func (r *Row) Summarize() {
	s := Summary{
		Pause:         spread(r.Trials, func(t *Trial) float64 { return t.MaxPause() }),
		WritePause:    spread(r.Trials, func(t *Trial) float64 { return t.WritePause }),
		ReadPause:     spread(r.Trials, func(t *Trial) float64 { return t.ReadPause }),
		RejoinPause:   spread(r.Trials, func(t *Trial) float64 { return t.RejoinPause }),
		Outage:        spread(r.Trials, func(t *Trial) float64 { return t.Outage }),
		BaselinePause: spread(r.Trials, func(t *Trial) float64 { return t.BaselinePause }),
	}
	for _, t := range r.Trials {
		s.Requests += t.Writes + t.Reads
		s.Failed += t.Failed
		s.Lost += len(t.Lost)
		s.Duplicated += len(t.Duplicated)
		s.Stale += len(t.Stale)
	}
	r.Summary = s
}

// spread returns the upper median and the maximum.
func spread(trials []Trial, field func(*Trial) float64) Spread {
	if len(trials) == 0 {
		return Spread{}
	}
	var all []float64
	for i := range trials {
		all = append(all, field(&trials[i]))
	}
	slices.Sort(all)
	return Spread{all[len(all)/2], all[len(all)-1]}
}

// HasViolations reports whether a consistency guarantee was violated.
func (s *Summary) HasViolations() bool { return s.Lost+s.Duplicated+s.Stale > 0 }

// Show writes the rows as a table, followed by each row's pause histogram and violations.
func Show(out io.Writer, rows []Row) error {
	t := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(t, "kind\tway\ttrials\trequests\tfailed\tlost\tdoubled\tstale\tlongest pause\twrites\treads\treturn\tno write\tquiet\t")
	for _, r := range rows {
		s := &r.Summary
		fmt.Fprintf(t, "%s\t%s\t%d\t%d\t%d\t%d\t%d\t%d\t%s\t%s\t%s\t%s\t%s\t%s\t\n", r.Kind, r.Path, len(r.Trials), s.Requests,
			s.Failed, s.Lost, s.Duplicated, s.Stale, s.Pause, s.WritePause, s.ReadPause, s.RejoinPause, s.Outage, s.BaselinePause)
	}
	if err := t.Flush(); err != nil {
		return err
	}
	var b strings.Builder
	b.WriteString("\nPauses are median/worst over the trials in ms: the longest gap between two successes for any client,\n" +
		"for writers, for readers, after the node returns, for all writers combined, and before the fault.\n")
	for i := range rows {
		rows[i].writeDetails(&b)
	}
	_, err := io.WriteString(out, b.String())
	return err
}

// String formats s for the table.
func (s Spread) String() string { return fmt.Sprintf("%.0f/%.0f", s.Median, s.Worst) }

// writeDetails appends the row's histogram, failures and violations to b.
func (r *Row) writeDetails(b *strings.Builder) {
	fmt.Fprintf(b, "\n%s, %s: the longest pause of each client in each trial\n", r.Kind, r.Path)
	var pauses []float64
	codes := map[string]int{}
	for _, t := range r.Trials {
		pauses = append(pauses, t.Pauses...)
		for code, n := range t.Codes {
			codes[code] += n
		}
	}
	bars(b, pauses)
	if len(codes) > 0 {
		fmt.Fprintf(b, "  failed: %s\n", strings.Trim(fmt.Sprint(codes), "map[]"))
	}
	for i, t := range r.Trials {
		faults := slices.Concat(t.Lost, t.Duplicated, t.Stale)
		for _, fault := range faults[:min(len(faults), maxFaults)] {
			fmt.Fprintf(b, "  trial %d: %s\n", i+1, fault)
		}
		if more := len(faults) - maxFaults; more > 0 {
			fmt.Fprintf(b, "  trial %d: and %d more\n", i+1, more)
		}
	}
}

// maxFaults limits the violations shown per trial.
const maxFaults = 10

// edges holds the upper bounds in milliseconds of all but the last histogram bucket.
var edges = []float64{5, 10, 20, 50, 100, 150, 200, 300, 500, 1000, 2000, 5000}

const maxBarWidth = 50

// bars draws a histogram, omitting leading and trailing empty buckets.
func bars(b *strings.Builder, values []float64) {
	counts := make([]int, len(edges)+1)
	for _, v := range values {
		i, _ := slices.BinarySearch(edges, v)
		counts[i]++
	}
	first := slices.IndexFunc(counts, func(n int) bool { return n > 0 })
	if first < 0 {
		return
	}
	last := len(counts) - 1
	for counts[last] == 0 {
		last--
	}
	maxCount := slices.Max(counts)
	for i := first; i <= last; i++ {
		label := fmt.Sprintf("over %.0f", edges[len(edges)-1])
		if i < len(edges) {
			label = fmt.Sprintf("up to %.0f", edges[i])
		}
		bar := strings.Repeat("#", (counts[i]*maxBarWidth+maxCount-1)/maxCount)
		fmt.Fprintln(b, strings.TrimRight(fmt.Sprintf("  %10s ms %6d %s", label, counts[i], bar), " "))
	}
}
