package server

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/redis/commands"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/sys/logs"
)

// slowCommandTime is the cost from which a command also appears in the proxy's log.
const slowCommandTime = 50 * time.Millisecond

// An entry of SLOWLOG has at most this many arguments, of at most this many bytes. These are Redis's limits.
const (
	maxSlowArguments     = 32
	maxSlowArgumentBytes = 128
)

// slowLog records the commands that have delayed others, for SLOWLOG and for the proxy's log. It is safe for concurrent use.
//
// It judges them by their [rounds.Cost]. Their latency would also blame those that waited for a slow one or for a failover.
type slowLog struct {
	settings *settings
	log      zerolog.Logger

	mu      sync.Mutex   // guards the fields below
	entries []resp.Reply // oldest first
	nextID  int64
}

// finishedCommand is a command or transaction that has its reply.
type finishedCommand struct {
	name  string
	args  []string // unless cost.Slowest has them
	calls int      // in a transaction
	cost  rounds.Cost
}

// record records a command of the client if it was slow.
func (l *slowLog) record(client *session, c finishedCommand) {
	if c.cost.Time >= slowCommandTime {
		l.warn(client, c)
	}
	if threshold := l.settings.slowMicros.Load(); threshold < 0 || c.cost.Time.Microseconds() < threshold {
		return
	}

	args := c.args
	if slowest := c.cost.Slowest; slowest != nil && slowest.Args != nil { // EXEC itself would tell nothing.
		c.name, args = slowest.Command.Name, slowest.Args
	}
	var shown []resp.Reply
	for _, arg := range shortenArguments(redactArguments(c.name, args)) {
		shown = append(shown, arg)
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.entries = append(l.entries, []resp.Reply{
		l.nextID, time.Now().Unix(), c.cost.Time.Microseconds(), shown, client.out.socket.address, client.name,
	})
	l.nextID++
	l.trimLocked()
}

func (l *slowLog) trimLocked() {
	l.entries = slices.Delete(l.entries, 0, max(0, len(l.entries)-int(l.settings.slowEntries.Load())))
}

// warn logs a slow command. It omits the arguments, which may be secret.
func (l *slowLog) warn(client *session, c finishedCommand) {
	// All scripts share a few command names, so one that is often a little slow must not use up the lines of a long stall.
	sampled := logs.Sampled("command", c.name, "under_1s", c.cost.Time < time.Second)
	event := l.log.Warn().Func(sampled).Str("command", c.name)

	if slowest := c.cost.Slowest; slowest != nil {
		if c.name == "exec" {
			event.Int("commands", c.calls).Str("slowest", slowest.Command.Name)
		}
		if slowest.Command.IsScript {
			event.Str("script", slowest.Command.ScriptHash)
		}
	}

	event.Int64("client", client.id).Str("address", client.out.socket.address)
	if client.name != "" {
		event.Str("name", client.name)
	}
	event.Dur("took_ms", c.cost.Time.Round(time.Millisecond)).Msg("slow Redis command")
}

// latest returns up to count entries, the latest first. A count of -1 selects all.
func (l *slowLog) latest(count int64) []resp.Reply {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.trimLocked() // The limit may have been lowered.

	entries := slices.Clone(l.entries)
	slices.Reverse(entries)
	if count >= 0 && count < int64(len(entries)) {
		return entries[:count]
	}
	return entries
}

func (l *slowLog) reset() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.entries = nil
}

// SLOWLOG GET [count]
// SLOWLOG LEN|RESET
func (a *admin) slowlog(args []string) resp.Reply {
	const defaultCount, all = 10, -1

	slow := &a.server.slow
	switch {
	case commands.IsSubcommand(args, "LEN", 0):
		return int64(len(slow.latest(all)))
	case commands.IsSubcommand(args, "RESET", 0):
		slow.reset()
		return resp.ReplyOK
	case commands.IsSubcommand(args, "GET", 0):
		return a.buildLargeReply(func() resp.Reply { return slow.latest(defaultCount) })
	case commands.IsSubcommand(args, "GET", 1):
		count, ok := resp.ParseInteger(args[2])
		if !ok || count < all {
			return resp.Errorf("count should be greater than or equal to -1")
		}
		return a.buildLargeReply(func() resp.Reply { return slow.latest(count) })
	}
	return commands.RejectSubcommand(args, "GET", "LEN", "RESET")
}

// shortenArguments returns a bounded copy of args, in which notes replace what is omitted. It shares no memory with args.
func shortenArguments(args []string) []string {
	var short []string
	for i, arg := range args {
		switch {
		case i == maxSlowArguments-1 && len(args) > maxSlowArguments:
			return append(short, fmt.Sprintf("... (%d more arguments)", len(args)-i))
		case len(arg) > maxSlowArgumentBytes:
			short = append(short, fmt.Sprintf("%s... (%d more bytes)", arg[:maxSlowArgumentBytes], len(arg)-maxSlowArgumentBytes))
		default:
			short = append(short, strings.Clone(arg))
		}
	}
	return short
}
