package commands

import (
	"slices"

	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
)

// This file implements the commands that publish messages and count subscribers. Each count is the sum of this proxy's own
// and that of its peers. Subscriptions belong to connections, so they are in package server.

// PUBLISH channel message
func (h hostCommands) publish(c *executor.Call) resp.Reply {
	channel := presence.Record{Kind: presence.Channel, Name: c.Args[1]}
	c.Publish(channel, c.Args[2])

	receivers := h.Subscribers(channel) + c.Peers().Count(channel)
	for _, pattern := range h.Topics(presence.Pattern) {
		if c.MatchGlob(pattern, channel.Name) {
			receivers += h.Subscribers(presence.Record{Kind: presence.Pattern, Name: pattern})
		}
	}
	for pattern, count := range c.Peers().All(presence.Pattern) {
		if c.MatchGlob(pattern, channel.Name) {
			receivers += count
		}
	}
	return int64(receivers)
}

// SPUBLISH channel message
//
// spublish publishes on a shard channel. Without Redis Cluster, those are only a second namespace, which has no patterns.
func (h hostCommands) spublish(c *executor.Call) resp.Reply {
	channel := presence.Record{Kind: presence.ShardChannel, Name: c.Args[1]}
	c.Publish(channel, c.Args[2])
	return int64(h.Subscribers(channel) + c.Peers().Count(channel))
}

// PUBSUB CHANNELS|SHARDCHANNELS [pattern]
// PUBSUB NUMSUB|SHARDNUMSUB [channel ...]
// PUBSUB NUMPAT
func (h hostCommands) pubsub(c *executor.Call) resp.Reply {
	c.RequireProxy()

	switch subcommand := keyword(c.Args[1]); {
	case subcommand == "NUMPAT" && len(c.Args) == 2:
		return int64(len(h.allTopics(c, presence.Pattern)))
	case subcommand == "NUMSUB":
		return h.countSubscribers(c, presence.Channel)
	case subcommand == "SHARDNUMSUB":
		return h.countSubscribers(c, presence.ShardChannel)
	case subcommand == "CHANNELS" && len(c.Args) <= 3:
		return h.listChannels(c, presence.Channel)
	case subcommand == "SHARDCHANNELS" && len(c.Args) <= 3:
		return h.listChannels(c, presence.ShardChannel)
	}

	executor.Raise(RejectSubcommand(c.Args, "CHANNELS", "NUMPAT", "NUMSUB", "SHARDCHANNELS", "SHARDNUMSUB"))
	return nil
}

func (h hostCommands) countSubscribers(c *executor.Call, kind presence.Kind) resp.Reply {
	var counts []resp.Reply
	for _, name := range c.Args[2:] {
		channel := presence.Record{Kind: kind, Name: name}
		counts = append(counts, name, int64(h.Subscribers(channel)+c.Peers().Count(channel)))
	}
	return counts
}

func (h hostCommands) listChannels(c *executor.Call, kind presence.Kind) resp.Reply {
	channels := h.allTopics(c, kind)
	if len(c.Args) == 3 {
		matches := c.Matcher(c.Args[2])
		channels = slices.DeleteFunc(channels, func(channel string) bool { return !matches(channel) })
	}
	return resp.StringReplies(channels)
}

// allTopics returns the distinct channels or patterns of one kind that have subscribers on any proxy, sorted.
func (h hostCommands) allTopics(c *executor.Call, kind presence.Kind) []string {
	names := h.Topics(kind)
	for name := range c.Peers().All(kind) {
		c.Reserve(resp.ElementBytes)
		names = append(names, name)
	}

	const sortSteps = 200 // for each name
	c.Spend(sortSteps * int64(len(names)))
	slices.Sort(names)
	return slices.Compact(names)
}
