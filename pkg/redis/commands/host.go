package commands

import (
	"maps"
	"slices"
	"strconv"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
)

// This file implements the commands that concern the proxy rather than a data type, but that transactions and
// scripts may contain.

// Host is the state of the proxy that commands report. It must be safe for concurrent use.
type Host interface {
	// Info returns the named sections of INFO, or the default ones if none is named. db is the selected database.
	// Unless mayWait is true, it makes no request to the cluster.
	Info(db executor.Database, sections []string, mayWait bool) (string, error)
	// Settings returns the settings of CONFIG GET by name. db is the selected database.
	Settings(db executor.Database) map[string]string
	// Subscribers returns the number of this proxy's subscriptions to exactly that channel or pattern.
	Subscribers(channel presence.Record) int
	// Topics returns the channels or patterns of one kind that have subscribers on this proxy, in any order.
	Topics(presence.Kind) []string
}

func addHostCommands(t *Table, host Host) {
	h := hostCommands{host}
	noKeys := func([]string) []string { return nil } // Unlike nil, this makes the command a program.

	t.addAll("Pub/sub", []executor.Command{
		{Name: "publish", Arity: 3, Keys: noKeys, Run: h.publish, UsesPeers: true},
		{Name: "spublish", Arity: 3, Keys: noKeys, Run: h.spublish, UsesPeers: true},
		{Name: "pubsub", Arity: -2, Keys: noKeys, Run: h.pubsub, UsesPeers: true, ReadOnly: true},
	})
	t.addAll("Connections", []executor.Command{
		reader("ping", -1, nil, ping),
		reader("echo", 2, nil, echo),
		{Name: "time", Arity: 1, Keys: noKeys, Run: currentTime, ReadOnly: true, ReadsClock: true},
	})
	t.addAll("Monitoring", []executor.Command{
		reader("info", -1, nil, h.info),
		reader("memory", -2, memoryKeys, memoryUsage),
	})
	t.Add("Monitoring", &Entry{Command: reader("config", -2, nil, h.config), NoScript: true})
}

type hostCommands struct{ Host }

// INFO [section ...]
func (h hostCommands) info(c *executor.Call) resp.Reply {
	const infoSteps, byteSteps = 100_000, 10

	c.RequireProxy()
	text, err := h.Info(c.Database(), c.Args[1:], !c.IsInProgram())
	if err != nil {
		executor.Raise(resp.ReplyForError(err))
	}

	c.Spend(infoSteps + byteSteps*int64(len(text)))
	return resp.Verbatim{Format: "txt", Text: text}
}

// CONFIG GET pattern [pattern ...]
//
// Package server executes SET and RESETSTAT. The other subcommands get the error of a hosted Redis, which clients expect.
func (h hostCommands) config(c *executor.Call) resp.Reply {
	if !ascii.EqualFold(c.Args[1], "GET") {
		return resp.Errorf("unknown command 'CONFIG %.64s': Understudy supports only CONFIG GET, SET and RESETSTAT", c.Args[1])
	}
	if len(c.Args) < 3 {
		return resp.WrongArity("config|get")
	}

	const settingsSteps, lowerCaseSteps = 3000, 20

	c.RequireProxy()
	c.Spend(settingsSteps)
	var patterns []string
	for _, pattern := range c.Args[2:] {
		c.Spend(lowerCaseSteps * int64(len(pattern)))
		patterns = append(patterns, ascii.ToLower(pattern))
	}

	settings := h.Settings(c.Database())
	var reply resp.MapReply
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		if slices.ContainsFunc(patterns, func(pattern string) bool { return c.MatchGlob(pattern, name) }) {
			reply = append(reply, name, settings[name])
		}
	}
	return reply
}

// PING [message]
func ping(c *executor.Call) resp.Reply {
	checkArity(c, len(c.Args) <= 2)
	if len(c.Args) == 2 {
		return c.Args[1]
	}
	return resp.Status("PONG")
}

// ECHO message
func echo(c *executor.Call) resp.Reply { return c.Args[1] }

// TIME
func currentTime(c *executor.Call) resp.Reply {
	now := c.Now()
	return []resp.Reply{strconv.FormatInt(now.Unix(), 10), strconv.Itoa(now.Nanosecond() / 1000)}
}
