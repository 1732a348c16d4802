package commands

import (
	"math"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// This file has the parsers of arguments that the data types share. They raise Redis's errors.

const replyNotPositive = resp.ErrorReply("ERR value is out of range, must be positive")

// checkArity raises an error unless ok is true. It is for the rules that [executor.Command.Arity] cannot express.
func checkArity(c *executor.Call, ok bool) {
	if !ok {
		executor.Raise(resp.WrongArity(c.Command.Name))
	}
}

func integerArg(text string) int64 { return integerOr(text, resp.ReplyNotInteger) }

func integerOr(text string, rejection resp.ErrorReply) int64 {
	return integerAtLeast(text, math.MinInt64, rejection)
}

func integerAtLeast(text string, least int64, rejection resp.ErrorReply) int64 {
	n, ok := resp.ParseInteger(text)
	executor.Check(ok && n >= least, rejection)
	return n
}

// negatableArg parses an integer whose sign selects a mode.
func negatableArg(text string) int64 {
	n := integerArg(text)
	executor.Check(n != math.MinInt64,
		"ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807")
	return n
}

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
	executor.Check(len(*w) > 0, resp.ReplySyntaxError)
	word := (*w)[0]
	*w = (*w)[1:]
	return word
}

// beginsWith reports whether the next argument is the option, in any case.
func (w *words) beginsWith(option string) bool {
	return len(*w) > 0 && ascii.EqualFold((*w)[0], option)
}

// accept consumes the next argument if it is the option, in any case.
func (w *words) accept(option string) bool {
	found := w.beginsWith(option)
	if found {
		w.next()
	}
	return found
}

// flag declares an option that has no value.
type flag struct {
	name  string
	isSet *bool
}

// flags consumes arguments up to the first that is none of the declared flags, and sets those that it finds. As in Redis,
// they may be repeated and in any order, so the caller checks for conflicts afterwards.
func (w *words) flags(declared ...flag) {
	for {
		i := slices.IndexFunc(declared, func(f flag) bool { return w.beginsWith(f.name) })
		if i < 0 {
			return
		}

		*declared[i].isSet = true
		w.next()
	}
}

func (w *words) expect(option string) { executor.Check(w.accept(option), resp.ReplySyntaxError) }

func (w *words) expectEnd() { executor.Check(len(*w) == 0, resp.ReplySyntaxError) }

// keyword returns an argument in upper case, to compare it with the names of options. It cuts one that is longer than any
// of them, so that a large argument is not copied.
func keyword(text string) string {
	const maxBytes = 32
	return ascii.ToUpper(text[:min(len(text), maxBytes)])
}

// timeoutArg parses a timeout in seconds.
func timeoutArg(c *executor.Call, text string) time.Duration {
	seconds, _ := longDoubleArg(c, text, "ERR timeout is not a float or out of range").Float64()
	return millisecondsTimeout(math.Ceil(seconds * 1000))
}

func millisecondsTimeout(milliseconds float64) time.Duration {
	executor.Check(milliseconds >= 0, "ERR timeout is negative")
	executor.Check(milliseconds < math.MaxInt64, "ERR timeout is out of range")
	return time.Duration(min(milliseconds, float64(kv.MaxTTL.Milliseconds()))) * time.Millisecond
}

// atMost converts a count that is not negative.
func atMost(count int64, limit int) int { return int(min(count, int64(limit))) }

// The remaining functions find the keys among the arguments; see [executor.Command.Keys].

func firstKey(args []string) []string { return args[1:2] }

func allKeys(args []string) []string { return args[1:] }

func firstTwoKeys(args []string) []string { return args[1:3] }

func keyAfterSubcommand(args []string) []string { return args[2:min(3, len(args))] }

func keysBeforeTimeout(args []string) []string { return args[1 : len(args)-1] }

// countedKeys finds the keys that follow their number, which is at the given index. The command rejects an invalid one.
func countedKeys(index int) func([]string) []string {
	return func(args []string) []string {
		rest := args[index+1:]
		if count, ok := resp.ParseInteger(args[index]); ok && 0 < count && count <= int64(len(rest)) {
			return rest[:count]
		}
		return nil
	}
}

func destinationAndCountedKeys(args []string) []string {
	return append([]string{args[1]}, countedKeys(2)(args)...)
}

func everyOtherKey(args []string) []string {
	keys := make([]string, 0, len(args)/2)
	for i := 1; i < len(args); i += 2 {
		keys = append(keys, args[i])
	}
	return keys
}
