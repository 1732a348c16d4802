package commands

import (
	"cmp"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

func streamCommands() []executor.Command {
	return []executor.Command{
		writer("xadd", -5, firstKey, xadd),
		writer("xdel", -3, firstKey, xdel),
		writer("xtrim", -4, firstKey, xtrim),
		writer("xsetid", -3, firstKey, xsetid),
		reader("xlen", 2, firstKey, length(collection.TypeStream)),
		reader("xrange", -4, firstKey, head.streamRange),
		reader("xrevrange", -4, firstKey, tail.streamRange),
		{Name: "xread", Arity: -4, Keys: streamKeys, Run: xread, ReadOnly: true, Blocks: true},
	}
}

var (
	minStreamID = collection.StreamID{}
	maxStreamID = collection.StreamID{Milliseconds: math.MaxUint64, Sequence: math.MaxUint64}
)

const replyInvalidStreamID = resp.ErrorReply("ERR Invalid stream ID specified as stream command argument")

// parseStreamID parses an ID, whose sequence number is optional.
func parseStreamID(text string, defaultSequence uint64) (id collection.StreamID, ok bool) {
	milliseconds, sequence, hasSequence := strings.Cut(text, "-")
	id.Milliseconds, ok = parseStreamNumber(milliseconds)
	id.Sequence = defaultSequence
	if ok && hasSequence {
		id.Sequence, ok = parseStreamNumber(sequence)
	}
	return id, ok
}

func parseStreamNumber(text string) (_ uint64, ok bool) {
	n, err := strconv.ParseUint(strings.TrimPrefix(text, "+"), 10, 64)
	return n, err == nil
}

func streamIDArg(text string, defaultSequence uint64) collection.StreamID {
	id, ok := parseStreamID(text, defaultSequence)
	executor.Check(ok, replyInvalidStreamID)
	return id
}

func streamNumberArg(text string) uint64 {
	n, ok := parseStreamNumber(text)
	executor.Check(ok, replyInvalidStreamID)
	return n
}

const (
	// An approximate trim removes multiples of trimUnit entries, like Redis with its default size of nodes.
	trimUnit         = 100
	defaultTrimLimit = 100 * trimUnit
)

// trimOptions holds the options of XTRIM, which XADD has too.
type trimOptions struct {
	excess        func(collection.Stream) int // the number of entries to remove; nil if there is no threshold
	isApproximate bool
	limit         int64
	hasLimit      bool
}

// accept consumes the next option, if it concerns trimming.
func (o *trimOptions) accept(args *words) bool {
	switch {
	case len(*args) < 2:
		return false
	case args.accept("MAXLEN"):
		maxLength := integerArg(o.threshold(args))
		executor.Check(maxLength >= 0, "ERR The MAXLEN argument must be >= 0.")
		o.excess = func(s collection.Stream) int { return s.Len() - atMost(maxLength, s.Len()) }
	case args.accept("MINID"):
		minID := streamIDArg(o.threshold(args), 0)
		o.excess = func(s collection.Stream) int { return s.CountBelow(minID, false) }
	case args.accept("LIMIT"):
		o.limit, o.hasLimit = integerArg(args.next()), true
		executor.Check(o.limit >= 0, "ERR The LIMIT argument must be >= 0.")
	default:
		return false
	}
	return true
}

func (o *trimOptions) threshold(args *words) string {
	executor.Check(o.excess == nil, "ERR syntax error, MAXLEN and MINID options at the same time are not compatible")
	o.isApproximate = len(*args) >= 2 && !args.accept("=") && args.accept("~")
	return args.next()
}

func (o *trimOptions) validate(needsThreshold bool) {
	executor.Check(o.excess != nil || o.limit == 0,
		"ERR syntax error, LIMIT cannot be used without specifying a trimming strategy")
	executor.Check(o.excess != nil || !needsThreshold, "ERR syntax error, XTRIM must be called with a trimming strategy")
	executor.Check(o.isApproximate || !o.hasLimit, "ERR syntax error, LIMIT cannot be used without the special ~ option")
	if !o.hasLimit {
		o.limit = defaultTrimLimit
	}
}

func (o *trimOptions) trim(s collection.Stream) (removed int64) {
	if o.excess == nil {
		return 0
	}

	count := o.excess(s)
	if o.isApproximate {
		count = atMost(cmp.Or(o.limit, math.MaxInt64), count)
		if count < s.Len() {
			count -= count % trimUnit
		}
	}

	s.Trim(count)
	return int64(count)
}

// XTRIM key MAXLEN|MINID [=|~] threshold [LIMIT count]
func xtrim(c *executor.Call) resp.Reply {
	var o trimOptions
	for args := words(c.Args[2:]); len(args) > 0; {
		executor.Check(o.accept(&args), resp.ReplySyntaxError)
	}
	o.validate(true)
	return o.trim(c.OpenStream(0))
}

// newStreamID is the ID argument of XADD.
type newStreamID struct {
	collection.StreamID
	choosesTime, choosesSequence bool
}

func parseNewStreamID(text string, now time.Time) (id newStreamID) {
	switch milliseconds, choosesSequence := strings.CutSuffix(text, "-*"); {
	case text == "*":
		id.Milliseconds = uint64(now.UnixMilli())
		id.choosesTime = true
		id.choosesSequence = true
	case choosesSequence:
		id.Milliseconds = streamNumberArg(milliseconds)
		id.choosesSequence = true
	default:
		id.StreamID = streamIDArg(text, 0)
	}
	return id
}

// after returns the ID for a stream with the given last one.
func (id newStreamID) after(last collection.StreamID) collection.StreamID {
	executor.Check(last != maxStreamID, "ERR The stream has exhausted the last possible ID, unable to add more items")
	if id.choosesTime {
		id.Milliseconds = max(id.Milliseconds, last.Milliseconds)
	}
	if id.choosesSequence && id.Milliseconds == last.Milliseconds {
		id.Sequence = last.Sequence + 1
		if id.Sequence == 0 && id.choosesTime {
			id.Milliseconds++
		}
	}

	executor.Check(id.Compare(last) > 0, "ERR The ID specified in XADD is equal or smaller than the target stream top item")
	return id.StreamID
}

// XADD key [NOMKSTREAM] [MAXLEN|MINID [=|~] threshold [LIMIT count]] *|id field value [field value ...]
func xadd(c *executor.Call) resp.Reply {
	var o trimOptions
	var id newStreamID
	mustExist := false
	args := words(c.Args[2:])
	for len(args) > 0 {
		if args.accept("NOMKSTREAM") {
			mustExist = true
		} else if !o.accept(&args) {
			id = parseNewStreamID(args.next(), c.Now())
			break
		}
	}

	o.validate(false)
	checkArity(c, len(args) > 0 && len(args)%2 == 0)
	executor.Check(id.choosesSequence || id.StreamID != minStreamID, "ERR The ID specified in XADD must be greater than 0-0")
	c.CheckElement(args...)
	if mustExist && !c.Items[0].Exists {
		return nil
	}

	s := c.OpenStream(0)
	s.Add(collection.StreamEntry{ID: id.after(s.LastID()), Fields: args})
	c.Notify(0, keyevent.XAdd)
	if o.trim(s) > 0 {
		c.Notify(0, keyevent.XTrim)
	}
	return s.LastID().String()
}

// XDEL key id [id ...]
func xdel(c *executor.Call) resp.Reply {
	if !c.Items[0].Exists {
		return int64(0)
	}

	s := c.OpenStream(0)
	var deleted int64
	for _, text := range c.Args[2:] {
		deleted += resp.BoolReply(s.Delete(streamIDArg(text, 0)))
	}
	return deleted
}

// XSETID key id [ENTRIESADDED count] [MAXDELETEDID id]
func xsetid(c *executor.Call) resp.Reply {
	const tooSmall = "ERR The ID specified in XSETID is smaller than "

	id := streamIDArg(c.Args[2], 0)
	additions := int64(-1)
	var maxDeleted collection.StreamID
	for args := words(c.Args[3:]); len(args) > 0; {
		if args.accept("ENTRIESADDED") {
			additions = integerArg(args.next())
			executor.Check(additions >= 0, "ERR entries_added must be positive")
			continue
		}
		args.expect("MAXDELETEDID")
		maxDeleted = streamIDArg(args.next(), 0)
		executor.Check(id.Compare(maxDeleted) >= 0, tooSmall+"the provided max_deleted_entry_id")
	}

	executor.Check(c.Items[0].Exists, replyNoSuchKey)
	s := c.OpenStream(0)
	current, _ := s.MaxDeletedID()
	executor.Check(id.Compare(current) >= 0, tooSmall+"current max_deleted_entry_id")
	executor.Check(s.CountBelow(id, true) == s.Len(), tooSmall+"the target stream top item")
	executor.Check(additions < 0 || additions >= int64(s.Len()),
		"ERR The entries_added specified in XSETID is smaller than the target stream length")

	s.SetLastID(id)
	if additions >= 0 {
		s.SetAdditions(additions)
	}
	if maxDeleted != minStreamID { // As in Redis, 0-0 changes nothing.
		s.SetMaxDeletedID(maxDeleted)
	}
	return resp.ReplyOK
}

func entryReply(c *executor.Call, e collection.StreamEntry) resp.Reply {
	return []resp.Reply{c.Hold(e.ID.String()), resp.StringReplies(c.HoldAll(slices.Values(e.Fields)))}
}

func entryReplies(c *executor.Call, s collection.Stream, span collection.Span) (replies []resp.Reply) {
	for e := range s.Range(span) {
		replies = append(replies, entryReply(c, e))
	}
	return replies
}

func parseStreamBound(text string, defaultSequence uint64) (_ collection.StreamID, isExclusive bool) {
	switch text {
	case "-":
		return minStreamID, false
	case "+":
		return maxStreamID, false
	}

	text, isExclusive = strings.CutPrefix(text, "(")
	return streamIDArg(text, defaultSequence), isExclusive
}

// streamInterval is a range of IDs.
type streamInterval struct {
	first, last           collection.StreamID
	skipsFirst, skipsLast bool
}

func parseStreamInterval(low, high string) (i streamInterval) {
	i.first, i.skipsFirst = parseStreamBound(low, 0)
	executor.Check(!i.skipsFirst || i.first != maxStreamID, "ERR invalid start ID for the interval")
	i.last, i.skipsLast = parseStreamBound(high, math.MaxUint64)
	executor.Check(!i.skipsLast || i.last != minStreamID, "ERR invalid end ID for the interval")
	return i
}

// orderedByID is a stream or a pending list.
type orderedByID interface {
	CountBelow(id collection.StreamID, orEqual bool) int
}

func (i streamInterval) spanIn(s orderedByID) collection.Span {
	return collection.Span{From: s.CountBelow(i.first, i.skipsFirst), To: s.CountBelow(i.last, !i.skipsLast)}
}

// XRANGE key start end [COUNT count]
// XREVRANGE key end start [COUNT count]
func (e end) streamRange(c *executor.Call) resp.Reply {
	low, high := c.Args[2], c.Args[3]
	if e == tail {
		low, high = high, low
	}
	interval := parseStreamInterval(low, high)

	count := int64(math.MaxInt64)
	for options := words(c.Args[4:]); len(options) > 0; {
		options.expect("COUNT")
		count = max(0, integerArg(options.next()))
	}

	s := c.OpenStream(0)
	if count == 0 && c.Items[0].Exists {
		return resp.NullArray{}
	}
	span := interval.spanIn(s)
	span.Reverse = e == tail
	return entryReplies(c, s, limitSpan(span, 0, count))
}

// streamKeys returns the keys of XREAD and XREADGROUP. As many IDs follow them.
func streamKeys(args []string) []string {
	for i := 1; i < len(args); i += 2 {
		switch option := args[i]; {
		case ascii.EqualFold(option, "GROUP"): // It has two arguments instead of one.
			i++
		case ascii.EqualFold(option, "NOACK"): // It has none.
			i--
		case ascii.EqualFold(option, "STREAMS"):
			rest := args[i+1:]
			return rest[:len(rest)/2]
		}
	}
	return nil
}

// readOptions holds the options of XREAD and XREADGROUP.
type readOptions struct {
	count   int64 // 0 means all
	blocks  bool
	timeout time.Duration

	group, consumer string
	hasGroup, noAck bool
}

func parseReadOptions(c *executor.Call, allowsGroup bool) (o readOptions) {
	args := words(c.Args[1:])
	for !args.accept("STREAMS") {
		switch {
		case args.accept("COUNT"):
			o.count = max(0, integerArg(args.next()))
		case allowsGroup && args.accept("GROUP"):
			o.group, o.consumer = args.next(), args.next()
			o.hasGroup = true
		case allowsGroup && args.accept("NOACK"):
			o.noAck = true
		default:
			args.expect("BLOCK")
			if c.IsInScript() {
				executor.Raise(resp.Errorf("%s command is not allowed with BLOCK option from scripts", c.Args[0]))
			}
			milliseconds := integerAtLeast(args.next(), math.MinInt64, "ERR timeout is not an integer or out of range")
			o.blocks = true
			o.timeout = millisecondsTimeout(float64(milliseconds))
		}
	}

	executor.Check(len(args) > 0, resp.ReplySyntaxError)
	executor.Check(len(args)%2 == 0 || !allowsGroup,
		"ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be specified.")
	executor.Check(len(args)%2 == 0,
		"ERR Unbalanced 'xread' list of streams: for each stream key an ID, '+', or '$' must be specified.")
	return o
}

// XREAD [COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id|$ [id|$ ...]
func xread(c *executor.Call) resp.Reply {
	o := parseReadOptions(c, false)
	c.Args = slices.Clone(c.Args)
	ids := c.Args[len(c.Args)-len(c.Items):]

	var found resp.NestedMapReply
	for i := range ids {
		s := c.OpenStream(i)
		if ids[i] == "$" { // Later attempts must use the same ID.
			ids[i] = s.LastID().String()
		}

		span := collection.Span{From: s.CountBelow(streamIDArg(ids[i], 0), true), To: s.Len()}
		if span.Len() > 0 {
			found = append(found, c.Name(i), entryReplies(c, s, limitSpan(span, 0, cmp.Or(o.count, math.MaxInt64))))
		}
	}

	if len(found) > 0 {
		return found
	}
	if o.blocks {
		c.Block(c.Items, collection.TypeStream, o.timeout)
	}
	return resp.NullArray{}
}
