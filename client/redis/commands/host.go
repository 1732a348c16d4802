package commands

import (
	"slices"
	"strconv"
	"strings"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/resp"
)

// This file implements the commands that concern the proxy rather than a data type, but that transactions and
// scripts may contain.

// Host is the state of the proxy that commands report. It must be safe for concurrent use.
type Host interface {
	// Info returns the named sections of INFO, or all if none is named. db is the selected database.
	Info(db engine.Database, sections []string) string
	// Receivers returns the number of subscriptions, including patterns, that cover a channel.
	Receivers(channel string) int
	// Subscribers returns the number of subscriptions to exactly that channel.
	Subscribers(channel string) int
	// Channels returns the channels that have subscribers, sorted.
	Channels() []string
	// Patterns returns the number of distinct patterns that have subscribers.
	Patterns() int
}

func addHostCommands(t *Table, host Host) {
	h := hostCommands{host}
	noKeys := func([]string) []string { return nil } // Unlike nil, this makes the command a program.

	t.addAll("Pub/sub", []engine.Command{
		writer("publish", 3, noKeys, h.publish),
		reader("pubsub", -2, noKeys, h.pubsub),
	})
	t.addAll("Connections", []engine.Command{
		reader("ping", -1, nil, ping),
		reader("echo", 2, nil, echo),
		reader("time", 1, nil, currentTime),
	})
	t.addAll("Monitoring", []engine.Command{
		reader("info", -1, nil, h.info),
		reader("memory", -2, memoryKeys, memoryUsage),
	})
}

type hostCommands struct{ Host }

func (h hostCommands) publish(c *engine.Call) resp.Reply {
	c.Publish(c.Args[1], c.Args[2])
	return int64(h.Receivers(c.Args[1]))
}

func (h hostCommands) pubsub(c *engine.Call) resp.Reply {
	switch {
	case IsSubcommand(c.Args, "NUMPAT", 0):
		return int64(h.Patterns())

	case strings.EqualFold(c.Args[1], "NUMSUB"):
		var counts []resp.Reply
		for _, channel := range c.Args[2:] {
			counts = append(counts, channel, int64(h.Subscribers(channel)))
		}
		return counts

	case IsSubcommand(c.Args, "CHANNELS", 0):
		return resp.StringReplies(h.Channels())

	case !IsSubcommand(c.Args, "CHANNELS", 1):
		engine.Raise(RejectSubcommand(c.Args, "CHANNELS", "NUMPAT", "NUMSUB"))
	}

	matches := c.Matcher(c.Args[2])
	differs := func(channel string) bool { return !matches(channel) }
	return resp.StringReplies(slices.DeleteFunc(h.Channels(), differs))
}

func (h hostCommands) info(c *engine.Call) resp.Reply {
	return resp.Verbatim{Format: "txt", Text: h.Info(c.Database(), c.Args[1:])}
}

func ping(c *engine.Call) resp.Reply {
	checkArity(c, len(c.Args) <= 2)
	if len(c.Args) == 2 {
		return c.Args[1]
	}
	return resp.Status("PONG")
}

func echo(c *engine.Call) resp.Reply { return c.Args[1] }

func currentTime(c *engine.Call) resp.Reply {
	now := c.Now()
	return []resp.Reply{strconv.FormatInt(now.Unix(), 10), strconv.Itoa(now.Nanosecond() / 1000)}
}
