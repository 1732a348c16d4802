package redis

import (
	"iter"
	"math"
	"strings"
	"time"

	"understudy.example/client/proxy/redis/collection"
)

const replyWrongType = errorReply("WRONGTYPE Operation against a key holding the wrong kind of value")

// call is the input of a data command.
type call struct {
	args  []string  // including the name
	items []*item   // one for each key in args; a repeated key has the same item
	now   time.Time // the same for all commands of a group

	execution *execution
	database  database
	opened    map[*item]*collection.Collection // saved only if the command returns
	heldBytes int
}

// raised is the panic of [raise].
type raised struct{ reply reply }

// raise ends the running data command with an error reply, and discards its changes to collections. Any step in a tree
// can fail for a missing page, so returning errors would bury the commands' logic.
func raise(r reply) { panic(raised{r}) }

// check raises r unless ok is true.
func check(ok bool, r errorReply) {
	if !ok {
		raise(r)
	}
}

// run executes a data command.
func (c *call) run(cmd *command) (r reply) {
	defer func() {
		switch v := recover().(type) {
		case nil:
		case raised:
			r = v.reply
		default:
			panic(v)
		}
	}()

	r = cmd.run(c)
	for it, opened := range c.opened {
		if opened.IsModified() {
			it.storeCollection(opened)
		}
	}
	return r
}

// open returns the collection of the ith key, which is empty if the key is missing. It raises an error for another type.
func (c *call) open(i int, t collection.Type) *collection.Collection {
	it := c.items[i]
	check(!it.exists || it.contents().Type() == t, replyWrongType)
	if opened := c.opened[it]; opened != nil {
		return opened
	}

	current := it.contents().Collection
	if current == nil {
		current = collection.New(t)
	}
	if c.opened == nil {
		c.opened = map[*item]*collection.Collection{}
	}

	source := &pageSource{execution: c.execution, database: c.database, key: it.key}
	c.opened[it] = current.Open(source, c.execution.group.server.Geometry)
	return c.opened[it]
}

// recreate is like [call.open], but first deletes the key. Afterwards, only a [failure] may be raised.
func (c *call) recreate(i int, t collection.Type) *collection.Collection {
	delete(c.opened, c.items[i])
	c.items[i].discard()
	return c.open(i, t)
}

// name returns what the client calls the ith key.
func (c *call) name(i int) string { return c.database.nameOf(c.items[i].key) }

// hold returns a copy of a stored text for a reply or an intermediate result, within the program's memory. The original
// would keep its whole page alive.
func (c *call) hold(text string) string {
	c.reserve(elementBytes + len(text))
	return strings.Clone(text)
}

// reserve accounts for memory that the command uses until it returns.
func (c *call) reserve(bytes int) {
	c.heldBytes += bytes
	if c.heldBytes > c.execution.group.server.maxProgramBytes() {
		raise(errProgramTooLarge)
	}
}

func (c *call) holdAll(texts iter.Seq[string]) (held []string) {
	for text := range texts {
		held = append(held, c.hold(text))
	}
	return held
}

// checkElement raises a [failure] if the parts of an element together do not fit a page.
func checkElement(parts ...string) {
	size := 0
	for _, part := range parts {
		size += len(part)
	}
	if err := CheckElementSize(len(parts), size); err != nil {
		raise(replyForError(err))
	}
}

// CheckElementSize returns an error if a collection cannot store an element of that many parts and bytes in total.
func CheckElementSize(parts, bytes int) error {
	const lengthBytes = 3 // separates each part from the next

	if size := bytes + lengthBytes*(parts-1); size > collection.MaxElement {
		return failuref(codeLimit, "element is too large: %d bytes, limit %d", size, collection.MaxElement)
	}
	return nil
}

// The remaining functions parse arguments, and raise Redis's errors.

const replyNotPositive = errorReply("ERR value is out of range, must be positive")

func integerArg(text string) int64 { return integerAtLeast(text, math.MinInt64, replyNotInteger) }

func integerAtLeast(text string, least int64, rejection errorReply) int64 {
	n, ok := parseInteger(text)
	check(ok && n >= least, rejection)
	return n
}

// negatableArg parses an integer whose sign selects a mode.
func negatableArg(text string) int64 {
	n := integerArg(text)
	check(n != math.MinInt64, "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807")
	return n
}

// atMost converts a count that is not negative.
func atMost(count int64, limit int) int { return int(min(count, int64(limit))) }

// spanOf resolves inclusive indexes, which count from the end if they are negative.
func spanOf(first, last int64, length int) collection.Span {
	if first < 0 {
		first = max(0, first+int64(length))
	}
	if last < 0 {
		last += int64(length)
	}

	if first > last || first >= int64(length) {
		return collection.Span{}
	}
	return collection.Span{From: int(first), To: atMost(last, length-1) + 1}
}

// limitSpan skips offset elements in the direction of s, and keeps at most count. Neither may be negative.
func limitSpan(s collection.Span, offset, count int64) collection.Span {
	if s.Reverse {
		s.To -= atMost(offset, s.Len())
		s.From = s.To - atMost(count, s.Len())
	} else {
		s.From += atMost(offset, s.Len())
		s.To = s.From + atMost(count, s.Len())
	}
	return s
}

// words are the remaining arguments of a command.
type words []string

// next consumes an argument.
func (w *words) next() string {
	check(len(*w) > 0, replySyntaxError)
	word := (*w)[0]
	*w = (*w)[1:]
	return word
}

// accept consumes the next argument if it is the option, in any case.
func (w *words) accept(option string) bool {
	found := len(*w) > 0 && strings.EqualFold((*w)[0], option)
	if found {
		w.next()
	}
	return found
}

func (w *words) expect(option string) { check(w.accept(option), replySyntaxError) }

func (w *words) expectEnd() { check(len(*w) == 0, replySyntaxError) }
