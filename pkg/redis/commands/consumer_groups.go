package commands

import (
	"fmt"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

// This file manages consumer groups. Entries are delivered in consumer_group_reads.go and consumer_group_claims.go,
// within the limits of consumer_group_delivery.go. A delivery commits together with its pending record, so unlike a pop
// it is never put back.

func consumerGroupCommands() []executor.Command {
	return []executor.Command{
		writer("xgroup", -2, keyAfterSubcommand, xgroup),
		blocker("xreadgroup", -7, streamKeys, xreadgroup),
		writer("xack", -4, firstKey, xack),
		writer("xclaim", -6, firstKey, xclaim),
		writer("xautoclaim", -6, firstKey, xautoclaim),
		reader("xpending", -3, firstKey, xpending),
		reader("xinfo", -2, keyAfterSubcommand, xinfo),
	}
}

// Redis words this error in three ways, and libraries match them. The arguments are the key and the group.
const (
	noGroup       = "NOGROUP No such key '%s' or consumer group '%s'"
	noGroupToRead = noGroup + " in XREADGROUP with GROUP option"
	noGroupInKey  = "NOGROUP No such consumer group '%[2]s' for key name '%[1]s'"
)

// openGroup returns a group of the ith key, or raises the error with that format.
func openGroup(c *executor.Call, i int, name, format string) collection.Group {
	g := collection.Group{Stream: c.OpenStream(i), Name: name}
	if !g.Exists() {
		executor.Raise(resp.ErrorReply(fmt.Sprintf(format, c.Name(i), name)))
	}
	return g
}

// idleTime returns the milliseconds since a time that another primary's clock may have given. One in the future counts by
// its distance too, because a clock that was a year ahead would otherwise keep a job from being claimed for that long.
func idleTime(c *executor.Call, since int64) int64 {
	elapsed := c.Now().UnixMilli() - since
	return max(elapsed, -elapsed)
}

const replyNeedsStream = resp.ErrorReply("ERR The XGROUP subcommand requires the key to exist. " +
	"Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.")

// XGROUP CREATE|SETID ...
// XGROUP DESTROY key group
// XGROUP CREATECONSUMER|DELCONSUMER key group consumer
func xgroup(c *executor.Call) resp.Reply {
	switch name := keyword(c.Args[1]); {
	case name == "CREATE" && len(c.Args) >= 5:
		c.Notify(0, keyevent.XGroupCreate)
		return createGroup(c)
	case name == "SETID" && len(c.Args) >= 5:
		c.Notify(0, keyevent.XGroupSetID)
		return setGroupID(c)
	case IsSubcommand(c.Args, "DESTROY", 2):
		executor.Check(c.Items[0].Exists, replyNeedsStream)
		c.Notify(0, keyevent.XGroupDestroy)
		return resp.BoolReply(collection.Group{Stream: c.OpenStream(0), Name: c.Args[3]}.Destroy())
	case IsSubcommand(c.Args, "CREATECONSUMER", 3):
		return resp.BoolReply(addConsumer(c, 0, openManagedGroup(c), c.Args[4]))
	case IsSubcommand(c.Args, "DELCONSUMER", 3):
		c.Notify(0, keyevent.XGroupDelConsumer)
		return int64(openManagedGroup(c).DeleteConsumer(c.Args[4]))
	}
	return RejectSubcommand(c.Args, "CREATE", "SETID", "DESTROY", "CREATECONSUMER", "DELCONSUMER")
}

// openManagedGroup is [openGroup] for a subcommand of XGROUP.
func openManagedGroup(c *executor.Call) collection.Group {
	executor.Check(c.Items[0].Exists, replyNeedsStream)
	return openGroup(c, 0, c.Args[3], noGroupInKey)
}

// XGROUP CREATE key group id|$ [MKSTREAM] [ENTRIESREAD count]
func createGroup(c *executor.Call) resp.Reply {
	createsStream := parseGroupOptions(c.Args[1], c.Args[5:])
	executor.Check(createsStream || c.Items[0].Exists, replyNeedsStream)

	g := collection.Group{Stream: c.OpenStream(0), Name: c.Args[3]}
	id := g.Stream.LastID()
	if c.Args[4] != "$" {
		id = streamIDArg(c.Args[4], 0)
	}

	checkNameLength("group", g.Name)
	executor.Check(!g.Exists(), "BUSYGROUP Consumer Group name already exists")
	g.SetLastID(id)
	return resp.ReplyOK
}

// XGROUP SETID key group id|$ [ENTRIESREAD count]
func setGroupID(c *executor.Call) resp.Reply {
	parseGroupOptions(c.Args[1], c.Args[5:])
	g := openManagedGroup(c)
	if c.Args[4] == "$" {
		g.SetLastID(g.Stream.LastID())
		return resp.ReplyOK
	}

	id, isExclusive := parseStreamBound(c.Args[4], 0)
	executor.Check(!isExclusive, replyInvalidStreamID)
	g.SetLastID(id)
	return resp.ReplyOK
}

// parseGroupOptions only checks ENTRIESREAD, from which Redis estimates a lag that the tree gives exactly.
func parseGroupOptions(subcommand string, args words) (createsStream bool) {
	for len(args) > 0 {
		switch {
		case ascii.EqualFold(subcommand, "CREATE") && args.accept("MKSTREAM"):
			createsStream = true
		case len(args) >= 2 && args.accept("ENTRIESREAD"):
			executor.Check(integerArg(args.next()) >= -1, "ERR value for ENTRIESREAD must be positive or -1")
		default:
			executor.Raise(resp.Errorf("unknown subcommand or wrong number of arguments for '%s'. Try XGROUP HELP.", subcommand))
		}
	}
	return createsStream
}

func checkNameLength(kind, name string) {
	if len(name) > collection.MaxGroupName {
		executor.Raise(resp.Failuref(resp.CodeLimit,
			"%s name is too long: %d bytes, limit %d", kind, len(name), collection.MaxGroupName))
	}
}

// addConsumer reports whether the consumer is new in g, a group of the ith key. It leaves a known one unchanged, so that an
// idle poll writes nothing.
func addConsumer(c *executor.Call, i int, g collection.Group, name string) bool {
	checkNameLength("consumer", name)
	if _, exists := g.Consumer(name); exists {
		return false
	}

	g.SetConsumer(collection.Consumer{Name: name, SeenAt: c.Now().UnixMilli(), ActiveAt: -1})
	c.Notify(i, keyevent.XGroupCreateConsumer)
	return true
}

// XACK key group id [id ...]
func xack(c *executor.Call) resp.Reply {
	g := collection.Group{Stream: c.OpenStream(0), Name: c.Args[2]}
	if !g.Exists() {
		return int64(0)
	}

	ids, rest := leadingStreamIDs(c.Args[3:])
	executor.Check(len(rest) == 0, replyInvalidStreamID)

	var count int64
	for _, id := range g.Each(ids) {
		count += resp.BoolReply(g.Acknowledge(id))
	}
	return count
}

// leadingStreamIDs parses the arguments up to the first that is not an ID.
func leadingStreamIDs(args []string) (ids []collection.StreamID, rest words) {
	for _, text := range args {
		id, ok := parseStreamID(text, 0)
		if !ok {
			break
		}
		ids = append(ids, id)
	}
	return ids, args[len(ids):]
}
