package commands

import (
	"errors"
	"math"
	"strings"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/rdb"
	"understudy.example/pkg/redis/resp"
)

// This file implements the commands that move a value in Redis's own format. They run only in the proxy, so that the primary
// never decodes a payload.

const replyBadPayload = resp.ErrorReply("ERR Bad data format")

// payloadByteSteps is the work of encoding or decoding a byte of a payload. A block can have an item in every other byte.
const payloadByteSteps = 4

func dumpCommands() []executor.Command {
	return []executor.Command{
		reader("dump", 2, firstKey, dump),
		writer("restore", -4, firstKey, restore),
	}
}

// DUMP key
func dump(c *executor.Call) resp.Reply {
	c.RequireProxy()
	it := c.Items[0]
	if !it.Exists {
		return nil
	}

	var v collection.Value
	if it.IsString() {
		v.Text = it.Value()
	} else {
		v.Collection = c.View(it)
	}

	var chunks []string
	err := rdb.WritePayload(v, func(chunk []byte) {
		c.Reserve(len(chunk))
		c.Spend(payloadByteSteps * int64(len(chunk)))
		chunks = append(chunks, string(chunk))
	})
	if err != nil {
		executor.Raise(resp.Failuref(resp.CodeUnsupported, "%v", err))
	}
	return strings.Join(chunks, "")
}

// RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds | FREQ frequency]
func restore(c *executor.Call) resp.Reply {
	c.RequireProxy()
	replaces, unit := parseRestoreOptions(c.Args[4:])
	it := c.Items[0]
	executor.Check(replaces || !it.Exists, "BUSYKEY Target key name already exists.")

	ttl := integerArg(c.Args[2])
	executor.Check(ttl >= 0, "ERR Invalid TTL value, must be >= 0")
	expiry := unit.parseExpiry("restore", c.Args[2], c.Now())
	v := decodePayload(c, c.Args[3])

	if ttl > 0 && expiry.TTL == 0 {
		it.Discard()
	} else {
		c.Assign(0, v)
		it.SetExpiry(expiry)
	}
	return resp.ReplyOK
}

// parseRestoreOptions only checks IDLETIME and FREQ, because a cache does not evict by either.
func parseRestoreOptions(args words) (replaces bool, unit timeUnit) {
	unit.milliseconds = 1
	var hasIdleTime, hasFrequency bool
	for len(args) > 0 {
		switch {
		case args.accept("REPLACE"):
			replaces = true
		case args.accept("ABSTTL"):
			unit.isAbsolute = true
		case !hasFrequency && args.accept("IDLETIME"):
			hasIdleTime = true
			executor.Check(integerArg(args.next()) >= 0, "ERR Invalid IDLETIME value, must be >= 0")
		case !hasIdleTime && args.accept("FREQ"):
			hasFrequency = true
			frequency := integerArg(args.next())
			executor.Check(0 <= frequency && frequency <= math.MaxUint8, "ERR Invalid FREQ value, must be >= 0 and <= 255")
		default:
			executor.Raise(resp.ReplySyntaxError)
		}
	}
	return replaces, unit
}

// decodePayload returns the value in a payload, for the first key. It does not change that key.
func decodePayload(c *executor.Call, payload string) collection.Value {
	b := valueBuilder{call: c}
	c.Spend(payloadByteSteps * int64(len(payload)))
	options := rdb.Options{MaxBytes: c.MaxValue() + collection.MaxElement, Now: c.Now().UnixMilli()}
	visitor := rdb.Visitor{Begin: b.begin, Element: b.addElement, Group: b.addGroup, Reserve: b.reserve}

	summary, err := rdb.ReadPayload(payload, options, visitor)
	switch {
	case errors.Is(err, rdb.ErrChecksum):
		executor.Raise(resp.ErrorReply("ERR DUMP payload version or checksum are wrong"))
	case err != nil || summary.Module != "":
		executor.Raise(replyBadPayload)
	case summary.IsTooLarge:
		executor.Raise(executor.ErrProgramTooLarge)
	case summary.HasFieldTTLs:
		executor.Raise(resp.Failuref(resp.CodeUnsupported, "the hash has fields with TTLs, which Understudy does not support"))
	case summary.Type == collection.TypeStream:
		s := collection.Stream{Collection: b.value.Collection}
		s.SetLastID(summary.LastID)
		s.SetAdditions(summary.Additions)
		s.SetMaxDeletedID(summary.MaxDeletedID)
	default:
		executor.Check(summary.Length > 0, replyBadPayload)
	}
	return b.value
}

// valueBuilder collects the contents of a payload, with the checks of the commands that would add them.
type valueBuilder struct {
	call  *executor.Call
	value collection.Value
}

func (b *valueBuilder) begin(t collection.Type) {
	if t != collection.TypeString {
		b.value.Collection = b.call.NewCollection(0, t)
	}
}

func (b *valueBuilder) reserve(bytes int) {
	b.call.Reserve(bytes)
	b.call.Spend(payloadByteSteps * int64(bytes))
}

func (b *valueBuilder) addElement(e rdb.Element) error {
	c := b.value.Collection
	if c == nil {
		b.value.Text = string(e.Parts[0])
		return nil
	}

	// The entries of a stream can share their names, so together they can be far larger than the payload.
	parts := make([]string, len(e.Parts))
	size := 0
	for i, part := range e.Parts {
		if size += len(part); size > b.call.MaxValue()+collection.MaxElement {
			executor.Raise(executor.ErrProgramTooLarge)
		}
		b.call.Reserve(resp.ElementBytes) // as for an argument of the command that would add it
		b.call.Spend(int64(len(part)))
		parts[i] = string(part)
	}

	isNew := true
	switch c.Type() {
	case collection.TypeList:
		b.call.CheckElement(parts...)
		collection.List{Collection: c}.Append(parts)
	case collection.TypeSet:
		executor.CheckFitsPage(parts...)
		isNew = collection.Hash{Collection: c}.Set(parts[0], "")
	case collection.TypeHash:
		isNew = setField(b.call, collection.Hash{Collection: c}, parts[0], parts[1])
	case collection.TypeSortedSet:
		b.call.CheckElement(parts...)
		before := c.Len()
		collection.SortedSet{Collection: c}.Set(collection.Member{Name: parts[0], Score: e.Score})
		isNew = c.Len() > before
	case collection.TypeStream:
		b.call.CheckElement(parts...)
		collection.Stream{Collection: c}.Add(collection.StreamEntry{ID: e.ID, Fields: parts})
	case collection.TypeString:
	}
	executor.Check(isNew, replyBadPayload)
	return nil
}

func (b *valueBuilder) addGroup(from rdb.Group) error {
	checkNameLength("group", from.Name)
	g := collection.Group{Stream: collection.Stream{Collection: b.value.Collection}, Name: from.Name}
	executor.Check(!g.Exists(), replyBadPayload)
	g.SetLastID(from.LastID)

	for _, consumer := range from.Consumers {
		checkNameLength("consumer", consumer.Name)
		g.SetConsumer(consumer)
	}
	executor.Check(g.ConsumerCount() == len(from.Consumers), replyBadPayload)
	for _, d := range from.Pending {
		g.Deliver(d)
	}
	return nil
}
