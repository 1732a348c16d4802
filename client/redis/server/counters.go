package server

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/redis/commands"
)

// Counters are a server's totals since its start. CONFIG RESETSTAT does not affect them.
type Counters struct {
	Commands  int64                    // all that were received, including unknown ones
	ByCommand map[string]CommandCounts // by lower-case name; it omits the commands that no client has sent
	Errors    map[string]int64         // error replies by code, which is from a fixed set

	connections, rejectedConnections int64
	inputBytes, outputBytes          int64
	hits, misses                     int64
}

// CommandCounts describes the use of one supported command. The commands that a script calls are not counted.
type CommandCounts struct {
	Calls    int64
	Time     time.Duration // how long the calls waited for the cluster, unless they were blocked
	Rejected int64         // commands that were not called, for example for lack of a login
	Errors   int64         // error replies, including those to the rejected commands
}

// Counters returns the current totals.
func (s *Server) Counters() Counters { return s.stats.totals() }

// counters holds the figures of INFO that only increase. It is safe for concurrent use.
type counters struct {
	traffic
	hits, misses        atomic.Int64
	rejectedConnections atomic.Int64
	byCommand           map[string]*commandCounter // has all supported commands; only [New] modifies it

	mu     sync.Mutex // guards the fields below
	errors map[string]int64
	// baseline has the totals at the last CONFIG RESETSTAT. Clearing the counters instead would falsify the rates that are
	// derived from them.
	baseline Counters
}

type commandCounter struct{ calls, nanoseconds, rejected, errors atomic.Int64 }

func (c *counters) register(supported []*commands.Entry) {
	c.errors = map[string]int64{}
	c.byCommand = map[string]*commandCounter{}
	for _, e := range supported {
		c.byCommand[e.Name] = new(commandCounter)
	}
}

// command returns the counter of the named command. What is added to that of an unsupported one is discarded.
func (c *counters) command(name string) *commandCounter {
	if counter := c.byCommand[name]; counter != nil {
		return counter
	}
	return new(commandCounter)
}

func (c *counters) countError(command, code string) {
	c.command(command).errors.Add(1)

	c.mu.Lock()
	defer c.mu.Unlock()
	c.errors[code]++
}

func (s *statistics) totals() Counters {
	byCommand := map[string]CommandCounts{}
	for name, c := range s.byCommand {
		counts := CommandCounts{c.calls.Load(), time.Duration(c.nanoseconds.Load()), c.rejected.Load(), c.errors.Load()}
		if counts != (CommandCounts{}) {
			byCommand[name] = counts
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	return Counters{
		Commands:            s.commands.Load(),
		ByCommand:           byCommand,
		Errors:              maps.Clone(s.errors),
		connections:         s.clients.accepted.Load(),
		rejectedConnections: s.rejectedConnections.Load(),
		inputBytes:          s.inputBytes.Load(),
		outputBytes:         s.outputBytes.Load(),
		hits:                s.hits.Load(),
		misses:              s.misses.Load(),
	}
}

// reset implements CONFIG RESETSTAT.
func (s *statistics) reset() {
	totals := s.totals()

	s.mu.Lock()
	defer s.mu.Unlock()
	s.baseline = totals
}

// sinceReset returns the figures that INFO reports.
func (s *statistics) sinceReset() Counters {
	s.mu.Lock()
	base := s.baseline // It must be read first, so that it cannot exceed the totals.
	s.mu.Unlock()

	c := s.totals()
	c.Commands -= base.Commands
	c.connections -= base.connections
	c.rejectedConnections -= base.rejectedConnections
	c.inputBytes -= base.inputBytes
	c.outputBytes -= base.outputBytes
	c.hits -= base.hits
	c.misses -= base.misses

	for name, old := range base.ByCommand {
		now := c.ByCommand[name]
		c.ByCommand[name] = CommandCounts{
			Calls:    now.Calls - old.Calls,
			Time:     now.Time - old.Time,
			Rejected: now.Rejected - old.Rejected,
			Errors:   now.Errors - old.Errors,
		}
	}
	for code, old := range base.Errors {
		c.Errors[code] -= old
	}
	return c
}

func (s *statistics) writeCommandInfo(t *infoText) {
	counts := s.sinceReset().ByCommand
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		c := counts[name]
		if c.Calls == 0 && c.Rejected == 0 {
			continue
		}

		micros := c.Time.Microseconds()
		t.add("cmdstat_"+name, fmt.Sprintf("calls=%d,usec=%d,usec_per_call=%.2f,rejected_calls=%d,failed_calls=%d",
			c.Calls, micros, float64(micros)/float64(max(1, c.Calls)), c.Rejected, max(0, c.Errors-c.Rejected)))
	}
}

func (s *statistics) writeErrorInfo(t *infoText) {
	counts := s.sinceReset().Errors
	for _, code := range slices.Sorted(maps.Keys(counts)) {
		if counts[code] > 0 {
			t.add("errorstat_"+code, fmt.Sprint("count=", counts[code]))
		}
	}
}
