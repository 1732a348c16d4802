package commands

import (
	"strconv"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/presence"
	"understudy.example/client/redis/resp"
)

// This file implements the commands that concern the proxy rather than a data type, but that transactions and
// scripts may contain.

// Host is the state of the proxy that commands report. It must be safe for concurrent use.
type Host interface {
	// Info returns the named sections of INFO, or all if none is named. db is the selected database.
	Info(db engine.Database, sections []string) string
	// Receivers returns the number of this proxy's subscriptions, including patterns, that cover a channel.
	Receivers(channel presence.Record) int
	// Subscribers returns the number of this proxy's subscriptions to exactly that channel.
	Subscribers(channel presence.Record) int
	// Topics returns the channels or patterns of one kind that have subscribers on this proxy, in any order.
	Topics(presence.Kind) []string
}

func addHostCommands(t *Table, host Host) {
	h := hostCommands{host}
	noKeys := func([]string) []string { return nil } // Unlike nil, this makes the command a program.

	t.addAll("Pub/sub", []engine.Command{
		{Name: "publish", Arity: 3, Keys: noKeys, Run: h.publish, UsesPeers: true},
		{Name: "spublish", Arity: 3, Keys: noKeys, Run: h.spublish, UsesPeers: true},
		{Name: "pubsub", Arity: -2, Keys: noKeys, Run: h.pubsub, UsesPeers: true, ReadOnly: true},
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
