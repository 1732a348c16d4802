package executor

import (
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
)

// A message is a key with a random name, which the subscribers' proxies watch. It therefore crosses proxies, keeps its
// order, commits with its transaction and survives a failover. Watches read the map's history, so the key itself can
// expire quickly.
const (
	// OrdinaryMessagePrefix and ShardMessagePrefix begin the keys of PUBLISH and SPUBLISH.
	OrdinaryMessagePrefix = redisformat.MessagePrefix + "/"
	ShardMessagePrefix    = redisformat.MessagePrefix + "-shard/"

	// MessageTTL is how long the key of a message exists.
	MessageTTL = 100 * time.Millisecond
	// A large message has pages, which the watch does not carry. They stay for as long as a failover or a slow transfer
	// takes, because a small node's history cannot hold them once they are deleted.
	largeMessageTTL = 5 * time.Second
)

// CheckChannel returns a [resp.Failure] if a channel's name or pattern is too long to match quickly.
func CheckChannel(name string) error {
	if len(name) > MaxPatternBytes {
		return resp.Failuref(resp.CodeLimit, "channel is too long: %d bytes, limit %d", len(name), MaxPatternBytes)
	}
	return nil
}

// Publish sends a message when the program commits. It raises an error if the message is too large.
func (c *Call) Publish(channel presence.Record, payload string) {
	c.checkString(len(payload))
	if err := CheckChannel(channel.Name); err != nil {
		Raise(resp.ReplyForError(err))
	}

	prefix := OrdinaryMessagePrefix
	if channel.Kind == presence.ShardChannel {
		prefix = ShardMessagePrefix
	}

	value := string(kv.AppendText(nil, channel.Name)) + payload
	ttl := MessageTTL
	if IsLarge(value) {
		c.beginLargeWrite()
		ttl = largeMessageTTL
	}

	x := c.execution
	key := prefix + collection.NewID().String()
	x.workspace.Items[key] = NewItem(key, Stored{})
	x.Written += int64(len(value))

	message := x.item(key)
	message.StoreContents(collection.Value{Text: value})
	message.SetExpiry(Expiry{TTL: ttl.Milliseconds()})
}
