package redis

import (
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// With a single proxy, every count is exact immediately.
func TestDifferential_PublishesLikeRedis(t *testing.T) {
	requireReferenceRedis(t)

	onEachPath(t, func(t *testing.T, p path) {
		for _, version := range []string{"2", "3"} {
			r := p.newRound(t, startServers(t, p))
			publisher, subscriber := r.connect("publisher", version), r.connect("subscriber", version)
			for range p.share(300) {
				change := r.expand(pick(r.generator,
					"SUBSCRIBE|UNSUBSCRIBE|SSUBSCRIBE|SUNSUBSCRIBE channel [channel]", "PSUBSCRIBE|PUNSUBSCRIBE pattern"))
				r.send(subscriber, command(change...))
				r.receive(subscriber, change, len(change)-2)

				other := r.expand(pick(r.generator, "PING [element]", "GET a", "SUBSCRIBE|PSUBSCRIBE|SSUBSCRIBE|GET|NOSUCH"))
				r.send(subscriber, command(other...))
				r.send(publisher, command("PUBSUB", "NUMPAT"), command(r.expand(pubsubQuery)...))

				message := r.publication()
				receivers := r.ask(publisher.redis, message...)
				require.Equal(t, receivers, r.ask(publisher.ours, message...), "%q", message)
				count, _ := strconv.Atoi(receivers.text)
				r.receive(subscriber, message, count)
			}

			// With more than one subscription of a kind, these would confirm in any order.
			r.send(publisher, command("SUBSCRIBE", "a"), command("PUNSUBSCRIBE"), command("PSUBSCRIBE", "*"),
				command("UNSUBSCRIBE"), command("PUNSUBSCRIBE"), command("UNSUBSCRIBE"), command("GET", "a"))
			r.send(publisher, command("SSUBSCRIBE", "a"), command("UNSUBSCRIBE"), command("GET", "a"),
				command("SUNSUBSCRIBE"), command("SUNSUBSCRIBE"), command("GET", "a"))
		}
	})
}

// receive compares the next replies that a command has caused, in any order.
func (r *round) receive(c client, cause []string, count int) {
	redis, err := c.redis.readAll(count)
	require.NoError(r.t, err)
	ours, err := c.ours.readAll(count)
	require.NoError(r.t, err)
	require.ElementsMatch(r.t, redis, ours, "%q", cause)
}

const pubsubQuery = "PUBSUB CHANNELS|NUMSUB|SHARDCHANNELS|SHARDNUMSUB [pattern|channel]"

// publication returns a command that publishes a message, and replies with the number of its receivers.
func (r *round) publication() []string {
	args := r.expand("PUBLISH|SPUBLISH channel element")
	if r.oneIn(50) {
		args[2] += strings.Repeat("large", 400_000)
	}
	if r.oneIn(3) {
		return append([]string{"EVAL", "return redis.call(unpack(ARGV))", "0"}, args...)
	}
	return args
}

// Each of two proxies has a publisher and a subscriber, while Redis has all four. Both proxies must count a subscription as
// soon as it is confirmed, and only departures may lag.
func TestDifferential_TwoProxiesPublishLikeOneRedis(t *testing.T) {
	requireReferenceRedis(t)

	onEachPath(t, func(t *testing.T, p path) {
		for _, version := range []string{"2", "3"} {
			t.Run("RESP"+version, func(t *testing.T) {
				t.Parallel()
				r := startPubsubRound(t, p, version)

				for range p.share(12) {
					for range 8 {
						r.change("SUBSCRIBE|SSUBSCRIBE channel [channel]", "PSUBSCRIBE pattern")
						r.publishAndCount()
					}
					for range 30 {
						r.change("UNSUBSCRIBE|SUNSUBSCRIBE channel [channel]", "PUNSUBSCRIBE pattern")
					}
					r.awaitDepartures()
					r.publishAndCount()
				}
			})
		}
	})
}

// pubsubRound is a round whose clients are spread over two proxies.
type pubsubRound struct {
	*round
	publishers, subscribers []client // by proxy
}

func startPubsubRound(t *testing.T, p path, version string) pubsubRound {
	c := p.startPair(t)
	r := pubsubRound{round: p.newRound(t, servers{redis: startReferenceRedis(t)})}

	for _, name := range []string{"web1", "web2"} {
		r.servers.proxy = startNamedProxy(t, c, name, "--map", "shop")
		p.require(t, r.servers.proxy)
		r.publishers = append(r.publishers, r.connect("publisher at "+name, version))
		r.subscribers = append(r.subscribers, r.connect("subscriber at "+name, version))
	}
	return r
}

// change sends one of the commands from either subscriber.
func (r pubsubRound) change(templates ...string) {
	subscriber := pick(r.generator, r.subscribers...)
	args := r.expand(pick(r.generator, templates...))
	r.send(subscriber, command(args...))
	r.receive(subscriber, args, len(args)-2)
}

// publishAndCount compares the counts of each proxy, and the delivery of a message from it.
func (r pubsubRound) publishAndCount() {
	for _, publisher := range r.publishers {
		r.send(publisher, command("PUBSUB", "NUMPAT"), command(r.expand(pubsubQuery)...))

		message := r.publication()
		r.send(publisher, command(message...))
		for _, subscriber := range r.subscribers {
			r.receivePending(subscriber, message)
		}
	}
}

// receivePending compares the messages that Redis has delivered to c, all of which precede its reply to a PING.
func (r pubsubRound) receivePending(c client, cause []string) {
	var redis []reply
	next := r.ask(c.redis, "PING")
	for len(next.elements) > 0 && strings.HasSuffix(next.elements[0].data, "message") {
		redis = append(redis, next)

		var err error
		next, err = c.redis.read()
		require.NoError(r.t, err)
	}

	ours, err := c.ours.readAll(len(redis))
	require.NoError(r.t, err)
	require.ElementsMatch(r.t, redis, ours, "%q", cause)
}

// awaitDepartures waits until each proxy has learned of the other's departures. No command counts the subscribers of one
// pattern, so it waits for a further departure, which a proxy does not record before the earlier ones.
func (r pubsubRound) awaitDepartures() {
	for _, subscriber := range r.subscribers {
		r.send(subscriber, command("SUBSCRIBE", "last"), command("UNSUBSCRIBE", "last"))
	}

	isBehind := func(c client) bool { return len(r.ask(c.ours, "PUBSUB", "CHANNELS", "last").elements) > 0 }
	for start := time.Now(); slices.ContainsFunc(r.publishers, isBehind); time.Sleep(20 * time.Millisecond) {
		require.Less(r.t, time.Since(start), patience)
	}
}
