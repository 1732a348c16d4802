package server

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/sys/logs"
)

// maxFeedCommandBytes is the size above which MONITOR shortens a command as SLOWLOG does. Otherwise, one large value would
// put every monitoring client too far behind.
const maxFeedCommandBytes = 64 << 10

// commandFeed sends each command to the clients that have sent MONITOR. It is safe for concurrent use.
//
// It shows a command when it arrives, and not when it runs, because a program runs again after a conflict. The
// commands of a script follow once it has its reply; see [scriptTrace].
type commandFeed struct {
	log         zerolog.Logger
	isActive    atomic.Bool  // outputs is not empty; this spares all commands the lock
	tracedBytes atomic.Int64 // in all scriptTraces

	mu      sync.Mutex // guards outputs
	outputs []*output
}

// MONITOR
func (a *admin) monitor([]string) resp.Reply {
	if a.session.isMonitoring {
		return resp.ReplyOK
	}

	a.session.isMonitoring = true
	a.server.feed.add(a.session.out, func() {
		a.pipeline.respond(resp.ReplyOK)
		a.session.out.send()
	})
	return responded{}
}

// add calls confirm before the first line, and shows every command that arrives after it has.
func (f *commandFeed) add(out *output, confirm func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.outputs = append(f.outputs, out)
	f.isActive.Store(true)
	confirm()
}

func (f *commandFeed) remove(out *output) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.outputs = slices.DeleteFunc(f.outputs, func(other *output) bool { return other == out })
	f.isActive.Store(len(f.outputs) > 0)
}

// show sends the command that s has received for db. It never waits, but disconnects clients that are too far behind.
func (f *commandFeed) show(s *session, db executor.Database, args []string) {
	name := s.command.Name
	if !f.isActive.Load() || isAdministrative(name, args) {
		return
	}

	args = redactArguments(name, args)
	f.broadcast(appendFeedLine(nil, db, s.out.socket.address, args), s.out)
}

// appendFeedLine appends a command as MONITOR shows it.
func appendFeedLine(line []byte, db executor.Database, source string, args []string) []byte {
	bytes := len(args) * resp.ElementBytes
	for _, arg := range args {
		bytes += len(arg)
	}
	if bytes > maxFeedCommandBytes {
		args = shortenArguments(args)
	}

	now := time.Now()
	line = fmt.Appendf(line, "+%d.%06d [%d %s]", now.Unix(), now.Nanosecond()/1000, db, source)
	for _, arg := range args {
		line = appendQuoted(append(line, ' '), arg)
	}
	return append(line, "\r\n"...)
}

// broadcast sends lines to all monitoring clients but their sender, which would take them for its reply.
func (f *commandFeed) broadcast(lines []byte, sender *output) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.outputs = slices.DeleteFunc(f.outputs, func(out *output) bool { return out != sender && !f.send(out, lines) })
}

// send reports whether out's client is still connected. It gets only half of a connection's share of the buffers, because
// other clients' large replies would have to wait if it filled them.
func (f *commandFeed) send(out *output, line []byte) bool {
	if out.unsent().bytes <= max(out.memory.share()/2, outputChunkBytes) && out.push(line) {
		return true
	}

	f.log.Warn().Func(logs.Sampled()).Str("address", out.socket.address).
		Msg("disconnecting Redis client: it is too far behind in MONITOR")
	out.disconnect()
	return false
}

// isAdministrative reports whether Redis omits a command from MONITOR. Exporters send these all the time.
func isAdministrative(name string, args []string) bool {
	switch name {
	case "config", "monitor", "slowlog":
		return true
	case "client":
		return ascii.EqualFold(args[1], "LIST") || ascii.EqualFold(args[1], "KILL")
	}
	return false
}

// redactArguments returns args without anything that could be a password. It keeps only the words that it recognizes,
// because a malformed command can have the password in any position.
func redactArguments(name string, args []string) []string {
	matches := func(i int, words ...string) bool {
		return i < len(args) && slices.ContainsFunc(words, func(word string) bool { return ascii.EqualFold(args[i], word) })
	}

	var kept int
	switch {
	case name == "hello" && matches(1, "2", "3") && matches(2, "AUTH", "SETNAME"):
		kept = 3
	case name == "hello" && matches(1, "2", "3"), name == "config" && matches(1, "SET"):
		kept = 2
	case name == "hello", name == "auth":
		kept = 1
	default:
		return args
	}
	return slices.Concat(args[:kept], slices.Repeat([]string{"(redacted)"}, len(args)-kept))
}

// appendQuoted appends text in the notation that redis-cli prints and parses. Go's differs in its escapes.
func appendQuoted(line []byte, text string) []byte {
	const special, escapes, digits = "\\\"\n\r\t\a\b", `\"nrtab`, "0123456789abcdef"

	line = append(line, '"')
	for i := range len(text) {
		switch b, escape := text[i], strings.IndexByte(special, text[i]); {
		case escape >= 0:
			line = append(line, '\\', escapes[escape])
		case b < ' ' || b > '~':
			line = append(line, '\\', 'x', digits[b>>4], digits[b&0xf])
		default:
			line = append(line, b)
		}
	}
	return append(line, '"')
}
