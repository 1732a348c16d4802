package migrate

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	redigo "github.com/gomodule/redigo/redis"

	"understudy.example/client/redis/engine"
	redisserver "understudy.example/client/redis/server"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
)

// The limits of one proxy with the default --memory. They cause only warnings, because more proxies or memory lift them.
const (
	defaultConnections = 4096
	defaultReplyBytes  = 64 << 20
)

// maxValueBytes is the size of the largest value at the default --memory. A value is copied in one piece, so this also
// bounds our own memory.
const maxValueBytes = 64 << 20

// slowCollectionLength is the length above which slow writes deserve a warning. They begin as soon as a collection spills
// into pages, but a warning at that size would list ordinary keys of almost every application.
const slowCollectionLength = 100_000

// checkUsage checks the gauges of INFO. Unlike the counters of commands, they survive CONFIG RESETSTAT.
func (r *Report) checkUsage(info map[string]string) {
	gauge := func(name string) int {
		n, _ := strconv.Atoi(info[name])
		return n
	}

	if n := gauge("connected_clients") - 1; n > defaultConnections { // One is this check.
		r.Warnings.add(Connections, fmt.Sprintf("%d connections, limit %d", n, defaultConnections))
	}
	if n := gauge("total_blocking_keys"); n > engine.MaxWatchedKeys {
		r.Warnings.add(BlockedKeys, fmt.Sprintf("%d keys, limit %d", n, engine.MaxWatchedKeys))
	}

	// Redis does not record the modes of tracking. Only BCAST shows, and only while its clients are connected.
	if n := gauge("tracking_total_prefixes"); n > 0 {
		r.Problems.add(UnsupportedCommand, fmt.Sprintf("CLIENT TRACKING BCAST (prefixes: %d)", n))
	} else if n := gauge("tracking_clients"); n > 0 || counter(info["cmdstat_client|tracking"], "calls") > 0 {
		r.Warnings.add(Tracking, fmt.Sprintf("CLIENT TRACKING (current clients: %d)", n))
	}

	if len(info) == 0 {
		r.omit("functions and the numbers of clients and blocking keys, because INFO is not permitted")
	}
}

// checkSilentDifferences warns of supported commands whose difference from Redis can lose data without an error.
func (r *Report) checkSilentDifferences(info map[string]string) {
	for _, command := range []string{"PUBSUB NUMSUB", "PUBSUB SHARDNUMSUB"} {
		field := "cmdstat_" + strings.ToLower(strings.ReplaceAll(command, " ", "|"))
		if calls := counter(info[field], "calls"); calls > 0 {
			r.Warnings.add(SubscriberCounts, fmt.Sprintf("%s (calls: %d)", command, calls))
		}
	}
}

// checkClients checks the names and users of the current connections.
func (c *checker) checkClients(ctx context.Context) error {
	list, err := redigo.String(c.server.do(ctx, "CLIENT", "LIST"))
	if isRejection(err) || errors.Is(err, errReplyTooLarge) {
		c.report.omit("the names and users of clients, because CLIENT LIST failed")
		return nil
	}

	users := map[string]bool{}
	longest := 0
	for line := range strings.Lines(list) {
		client := map[string]string{}
		for pair := range strings.FieldsSeq(line) {
			name, value, _ := strings.Cut(pair, "=")
			client[name] = value
		}

		longest = max(longest, len(client["name"]), len(client["lib-name"]), len(client["lib-ver"]))
		isTool := client["cmd"] == "client|list" || client["cmd"] == "client" // such as this check
		isReplication := strings.ContainsAny(client["flags"], "MS")
		if user := client["user"]; user != "" && user != "default" && !isTool && !isReplication {
			users[user] = true
		}
	}

	if longest > redisserver.MaxClientName {
		c.report.Problems.add(LongName, fmt.Sprintf("a client: %d bytes, limit %d", longest, redisserver.MaxClientName))
	}
	for _, user := range slices.Sorted(maps.Keys(users)) {
		c.report.Warnings.add(ACLUsers, kv.Quote(user))
	}
	return err
}

// checkChannels checks the channels that currently have subscribers. It must follow [checker.checkEventSetting].
func (c *checker) checkChannels(ctx context.Context) error {
	subcommands := []string{"CHANNELS"}
	if n := c.server.info["pubsubshard_channels"]; n != "" && n != "0" {
		subcommands = append(subcommands, "SHARDCHANNELS")
	}

	longest := 0
	var notified []string
	for _, subcommand := range subcommands {
		channels, err := redigo.Strings(c.server.do(ctx, "PUBSUB", subcommand))
		if isRejection(err) || errors.Is(err, errReplyTooLarge) {
			c.report.omit("channels, because PUBSUB " + subcommand + " failed")
		} else if err != nil {
			return err
		}

		for _, name := range channels {
			longest = max(longest, len(name))
			if name == "__sentinel__:hello" {
				c.report.Warnings.add(Sentinel, "a Sentinel monitors this server")
			}
			if engine.IsNotificationChannel(name) {
				notified = append(notified, name)
			}
		}
	}

	c.checkEventSubscribers(notified)
	if longest > executor.MaxChannelBytes {
		c.report.Problems.add(LongName, fmt.Sprintf("a channel: %d bytes, limit %d", longest, executor.MaxChannelBytes))
	}
	return nil
}

// replyBytes estimates what returning page counts toward the proxy's limit on a reply.
func replyBytes(page []element) (bytes int64) {
	const partOverhead = 32
	for _, e := range page {
		bytes += int64(e.size() + len(e)*partOverhead)
	}
	return bytes
}

// warnOfKey reports a key that can be stored, but would behave differently. replySize sums its [replyBytes].
func (r *Report) warnOfKey(database int, k *key, replySize int64) {
	if k.ttl > kv.MaxTTL.Milliseconds() {
		r.Warnings.addKey(LongTTL, database, k)
	}
	if replySize > defaultReplyBytes && k.typeName != typeString {
		r.Warnings.addKey(LargeCollection, database, k)
	}
	if k.length > slowCollectionLength && slices.Contains([]string{typeHash, typeSet, typeSortedSet}, k.typeName) {
		r.Warnings.addKey(SlowCollection, database, k)
	}
}
