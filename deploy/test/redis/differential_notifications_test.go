package redis

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Each random command must cause the keyspace notifications that it causes in Redis.
func TestDifferential_NotifiesLikeRedis(t *testing.T) {
	requireReferenceRedis(t)

	onEachPath(t, func(t *testing.T, p path) {
		r := p.newRound(t, startServers(t, p))
		c, subscriber := r.connect("client", "2"), r.connect("subscriber", "2")
		r.send(c, command("CONFIG", "SET", "notify-keyspace-events", "Eg$lshzt"))
		r.send(subscriber, command("PSUBSCRIBE", "__keyevent@*"))

		// This pads the string, but sets no bit.
		r.send(c, command("BITFIELD", "a", "OVERFLOW", "FAIL", "INCRBY", "u1", "0", "5"), command("PUBLISH", "__keyevent@end", ""))
		require.Equal(t, readEvents(t, subscriber.redis), readEvents(t, subscriber.ours))

		for i := range p.share(4000) {
			if i%200 == 0 {
				r.send(c, command("FLUSHALL"))
			}

			req := r.dataCommand(r.key())
			if !r.oneIn(4) {
				req = r.collectionCommand()
			}
			trimmedLength := func() (length string) {
				if req.is("LTRIM") && len(req.args) > 1 {
					length = r.ask(c.redis, "LLEN", req.args[1]).text
				}
				return length
			}
			lengthBefore := trimmedLength()
			r.send(c, req, command("PUBLISH", "__keyevent@end", ""))

			redis, ours := readEvents(t, subscriber.redis), readEvents(t, subscriber.ours)
			if name := strings.ToUpper(req.args[0]); name == "MSET" || name == "MSETNX" {
				redis = slices.Compact(redis) // Redis sends an event for each repetition of a key.
			}
			if req.is("LTRIM") && trimmedLength() == lengthBefore {
				redis = nil // The reference documents that keeping every element sends no event.
			}
			if !slices.Equal(redis, ours) {
				r.fail(req.args, redis, ours)
			}
		}
	})
}

// readEvents returns the notifications up to the test's own message, grouped by key.
func readEvents(t *testing.T, subscriber connection) (events []string) {
	for {
		message, err := subscriber.read()
		require.NoError(t, err)

		channel, key := strings.TrimPrefix(message.elements[2].data, "__keyevent@"), message.elements[3].data
		if channel == "end" {
			slices.SortStableFunc(events, func(a, b string) int { return strings.Compare(keyOfEvent(a), keyOfEvent(b)) })
			return events
		}

		database, event, _ := strings.Cut(channel, "__:")
		events = append(events, event+" "+database+"/"+key)
	}
}

func keyOfEvent(event string) string {
	_, key, _ := strings.Cut(event, " ")
	return key
}
