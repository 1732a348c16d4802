package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"text/tabwriter"
	"time"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/tally"
	"understudy.example/pkg/transport/wire"
)

const (
	// lookEvery is how often the cluster's state is read. A new state is printed after it was
	// read twice.
	lookEvery = 300 * time.Millisecond
	// together is how long a line waits for the same event of other maps.
	together = 100 * time.Millisecond
	clock    = "15:04:05.000"
)

// printer prints the cluster's events: a line for each event in the leading monitor's log, and
// a line for each lasting state.
type printer struct {
	mu     sync.Mutex // guards the fields below
	w      io.Writer
	try    string // the suggested commands, until they are printed
	leader string // the leading monitor, according to its log
	events []*line
	due    time.Time // when to print the requests; zero: not before the next change
	failed uint64    // requests, at the last look
}

// line is an event that waits to be printed, of one or several maps.
type line struct {
	began time.Time // when it came first
	at    time.Time // according to the log
	text  string
	maps  []string
	ms    float64 // the longest duration; 0: there is none
}

// event is a line of a JSON log.
type event struct {
	Time, Component, Message string
	Leads                    *bool   // the monitor starts or stops leading
	Subject                  string  // the node or process of the event
	Map                      string  // "": default, or no map is concerned
	Retry                    string  // such as 1/3
	Detail                   string  // for people
	From, To                 string  // of a completed change of the primary
	ServingMS                float64 `json:"serving_ms"` // its duration
}

// Write processes a line of the launcher's own log.
func (s *printer) Write(line []byte) (int, error) {
	var e event
	if err := json.Unmarshal(line, &e); err != nil {
		return 0, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.tell(e)
	return len(line), nil
}

// monitorLine processes a line of a monitor's log. All monitors watch the nodes, but only the
// leader decides.
func (s *printer) monitorLine(monitor string, line []byte) {
	var e event
	if json.Unmarshal(line, &e) != nil {
		return // not JSON
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case e.Leads != nil && *e.Leads:
		s.leader = monitor
	case e.Leads != nil && s.leader == monitor:
		s.leader = ""
	case e.Component == "coordinator" && s.leader == monitor:
		s.tell(e)
	}
}

// tell prints an event if it is of interest. If it happens to many maps at once, it is printed
// once. s.mu is held.
func (s *printer) tell(e event) {
	text := e.Message
	switch {
	case e.ServingMS > 0 && e.To == e.From: // its process restarted
		text += ": " + e.To + " is the primary again after"
	case e.ServingMS > 0:
		text += ": " + e.To + " took over from " + e.From + " in"
	case e.Subject != "":
		text = strings.TrimSpace(e.Subject + ": " + text + " " + e.Retry)
	default:
		return
	}
	if e.Detail != "" {
		text += " (" + e.Detail + ")"
	}
	i := slices.IndexFunc(s.events, func(l *line) bool { return l.text == text })
	if i < 0 {
		i = len(s.events)
		s.events = append(s.events, &line{began: time.Now(), text: text})
		time.AfterFunc(together, s.flush)
	}
	l := s.events[i]
	if name := cmp.Or(e.Map, protocol.DefaultMapName); !slices.Contains(l.maps, name) {
		l.maps = append(l.maps, name)
	}
	l.ms = max(l.ms, e.ServingMS)
	var err error
	if l.at, err = time.Parse(time.RFC3339Nano, e.Time); err != nil {
		l.at = time.Now()
	}
}

// flush prints the events that have waited long enough.
func (s *printer) flush() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.events) > 0 && time.Since(s.events[0].began) >= together {
		l := s.events[0]
		s.events = s.events[1:]
		text := l.text
		if l.ms > 0 {
			text += fmt.Sprintf(" %.0f ms", math.Round(l.ms)) // as registry.DurationMS
		}
		if len(l.maps) > 1 || l.maps[0] != protocol.DefaultMapName {
			text = nameMaps(l.maps) + text
		}
		s.print(l.at, text)
	}
}

// nameMaps returns the beginning of a line about some maps.
func nameMaps(names []string) string {
	if len(names) == 1 {
		return "map " + names[0] + ": "
	}
	return fmt.Sprintf("%d maps: ", len(names))
}

// print writes a line. s.mu is held.
func (s *printer) print(at time.Time, text string) {
	fmt.Fprintf(s.w, "%s  %s\n", at.UTC().Format(clock), text)
}

// begin prints the page's address and the processes. The suggested commands follow with the first state.
func (s *printer) begin(c *cluster.Cluster, took time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c.SecretFile() == "" {
		fmt.Fprintf(s.w, "watch the cluster in a browser: %s/\n\n", c.Monitor())
	} else {
		fmt.Fprintf(s.w, "watch the cluster in a browser, as a user that client -add-user adds: %s/\n\n", strings.Replace(c.Monitor(), "http://", "https://", 1))
	}
	t := tabwriter.NewWriter(s.w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, "NAME\tROLE\tURL\tPID\tLOG")
	for _, p := range c.Processes() {
		url := p.URL
		if c.SecretFile() != "" {
			url = strings.Replace(url, "http://", "https://", 1)
		}
		fmt.Fprintf(t, "%s\t%s\t%s\t%d\t%s\n", p.Name, p.Role, url, p.PID, c.Log(p.Name))
	}
	_ = t.Flush() // errors are ignored: the cluster runs on without a terminal
	fmt.Fprintf(s.w, "\nready after %.1f s; Ctrl-C stops everything\n\n", took.Seconds())
	client := "go run ./client"
	if monitors := strings.Join(monitorAddresses(c), ","); monitors != "127.0.0.1:8080" {
		client += " -monitor " + monitors
	}
	s.try = fmt.Sprintf(`  try, from another terminal:
    %[1]s -kill-primary   # or -switchover
    %[1]s -status         # or -history
`, client)
	if c.SecretFile() != "" {
		s.try = fmt.Sprintf(`  try, from another terminal:
    export UNDERSTUDY_SECRET_FILE=%[2]s
    %[1]s -kill-primary   # or -switchover
    %[1]s -status         # or -history
    curl --cacert %[3]s %[4]s/readyz
`, client, c.SecretFile(), c.CAFile(), strings.Replace(c.Monitor(), "http://", "https://", 1))
	}
}

// follow prints each new state of the cluster until ctx ends.
func (s *printer) follow(ctx context.Context, c *cluster.Cluster) {
	tick := time.NewTicker(lookEvery)
	defer tick.Stop()
	defer s.requests(nil)
	told, seen := "", ""
	for {
		view, err := c.View(ctx)
		if ctx.Err() != nil {
			return
		}
		now := state(view, err)
		if now != told && (now == seen || told == "") {
			s.state(now)
			told = now
		}
		seen = now
		s.requests(c.Hour(ctx))
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// state prints a state, and after the first one the suggested commands.
func (s *printer) state(text string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for line := range strings.SplitSeq(text, "\n") {
		s.print(time.Now(), line)
	}
	fmt.Fprint(s.w, s.try)
	s.try, s.due = "", time.Now().Add(settle)
}

// state describes the primary, and whether another node could take over. If there are several
// maps, it has a line for all maps of which the same is true.
func state(view wire.Cluster, err error) string {
	switch {
	case err != nil:
		return "no monitor answers: nothing fails over"
	case view.Leader == "":
		return "no monitor leads, because a majority of them is needed: nothing fails over"
	case len(view.Maps) == 0:
		return "no node has joined"
	}
	if len(view.Maps) == 1 {
		return stateOf(view.Maps[0], view.Settings.WantCopies)
	}
	names := map[string][]string{} // of maps, by state
	for _, g := range view.Maps {
		text := stateOf(g, view.Settings.WantCopies)
		names[text] = append(names[text], g.Name)
	}
	var lines []string
	for _, text := range slices.Sorted(maps.Keys(names)) {
		lines = append(lines, nameMaps(names[text])+text)
	}
	return strings.Join(lines, "\n")
}

func stateOf(g wire.MapView, copies int) string {
	text := g.Primary + " is the primary; in sync: " + strings.Join(g.InSync, ", ")
	switch {
	case g.Primary == "":
		return "there is no primary: " + g.Failover.Reason
	case !g.Serving:
		return g.Primary + " is the primary, but does not serve: " + g.Failover.Reason
	case len(g.InSync) < copies:
		return fmt.Sprintf("%s; %d copies are wanted", text, copies)
	case copies > 1 && !g.Failover.Possible:
		return text + "; no failover is possible: " + g.Failover.Reason
	}
	return text
}

// settle is how long after a change the requests are printed. Until then the monitor learns how long
// the clients have waited.
const settle = 1200 * time.Millisecond

// requests shows the page's line about the requests: below all others in a terminal, and as an event
// after each new state and after failures. hour is nil if no monitor answers.
func (s *printer) requests(hour *tally.Summary) {
	s.mu.Lock()
	defer s.mu.Unlock()
	line := ""
	if hour != nil && hour.Requests > 0 {
		line = hour.Line
		if hour.Failed > s.failed && s.due.IsZero() {
			s.due = time.Now().Add(settle)
		}
		s.failed = hour.Failed
	}
	if terminal, ok := s.w.(*footer); ok {
		terminal.show(line)
	}
	if line != "" && !s.due.IsZero() && !time.Now().Before(s.due) {
		s.due = time.Time{}
		s.print(time.Now(), line)
	}
}
