package executor

import (
	"strings"

	"understudy.example/pkg/redis/resp"
)

// MaxPatternBytes bounds the cost of a match, which can be the product of the lengths of pattern and name.
const MaxPatternBytes = 2 << 10

// MaxChannelBytes limits the name of a channel, which shares the limit of patterns.
const MaxChannelBytes = MaxPatternBytes

// CheckPattern returns a [resp.Failure] if a glob pattern is too long to match quickly.
func CheckPattern(pattern string) error {
	if len(pattern) > MaxPatternBytes {
		return resp.Failuref(resp.CodeLimit, "pattern is too long: %d bytes, limit %d", len(pattern), MaxPatternBytes)
	}
	return nil
}

// Matcher returns a function that reports whether a name matches a glob pattern. It raises an error for a long pattern.
func (c *Call) Matcher(pattern string) func(name string) bool {
	if err := CheckPattern(pattern); err != nil {
		Raise(resp.ReplyForError(err))
	}
	return func(name string) bool { return pattern == "*" || c.MatchGlob(pattern, name) }
}

// MatchGlob is like the function [MatchGlob], but counts toward the program's work, because a pattern can be slow.
func (c *Call) MatchGlob(pattern, name string) bool {
	if c.execution == nil {
		return MatchGlob(pattern, name)
	}

	matches := c.execution.matchGlob(pattern, name)
	c.Spend(recordSteps)
	return matches
}

// matchGlob is like [Call.MatchGlob], but returns false instead of raising an error.
func (x *Execution) matchGlob(pattern, name string) bool {
	return x.err == nil && matchMetered(pattern, name, func(bytes int) bool {
		x.Spend(int64(bytes) * matchSteps)
		return x.err == nil
	})
}

// literalPrefix returns a prefix of all keys that match pattern.
func literalPrefix(pattern string) string {
	if i := strings.IndexAny(pattern, `*?[\`); i >= 0 {
		return pattern[:i]
	}
	return pattern
}

// MatchGlob reports whether key matches a pattern of KEYS. Unlike [path.Match], it works on bytes, gives the slash no
// meaning and accepts every pattern. It backtracks only to the latest star, so its time is not exponential; see
// https://research.swtch.com/glob.
func MatchGlob(pattern, key string) bool {
	return matchMetered(pattern, key, func(int) bool { return true })
}

// matchMetered implements [MatchGlob]. It reports the bytes of pattern that it examines to spend, and gives up if
// that returns false.
func matchMetered(pattern, key string, spend func(bytes int) bool) bool {
	const reportBytes = 1 << 16

	examined := 0
	defer func() { spend(examined) }()

	var afterStar, keyAtStar string
	hasStar := false

	for key != "" {
		if examined >= reportBytes {
			if !spend(examined) {
				return false
			}
			examined = 0
		}

		if strings.HasPrefix(pattern, "*") {
			examined++
			pattern = pattern[1:]
			afterStar, keyAtStar, hasStar = pattern, key, true
			continue
		}

		rest, ok := matchByte(pattern, key[0])
		examined += max(1, len(pattern)-len(rest))
		switch {
		case ok:
			pattern, key = rest, key[1:]
		case hasStar: // Let the star absorb one more byte.
			keyAtStar = keyAtStar[1:]
			pattern, key = afterStar, keyAtStar
		default:
			return false
		}
	}

	rest := strings.TrimLeft(pattern, "*")
	examined += len(pattern) - len(rest)
	return rest == ""
}

// matchByte matches c against the first element of pattern, which is not a star, and returns the rest.
func matchByte(pattern string, c byte) (rest string, ok bool) {
	switch {
	case pattern == "":
		return "", false
	case pattern[0] == '?':
		return pattern[1:], true
	case pattern[0] == '[':
		return matchClass(pattern[1:], c)
	case pattern[0] == '\\' && len(pattern) > 1:
		return pattern[2:], pattern[1] == c
	}
	return pattern[1:], pattern[0] == c
}

// matchClass is like [matchByte] for what follows an opening bracket. The closing one may be missing.
func matchClass(class string, c byte) (rest string, ok bool) {
	class, isNegated := strings.CutPrefix(class, "^")
	found := false
	for class != "" && class[0] != ']' {
		switch {
		case class[0] == '\\' && len(class) > 1:
			found = found || class[1] == c
			class = class[2:]
		case len(class) > 2 && class[1] == '-':
			found = found || (min(class[0], class[2]) <= c && c <= max(class[0], class[2]))
			class = class[3:]
		default:
			found = found || class[0] == c
			class = class[1:]
		}
	}
	return strings.TrimPrefix(class, "]"), found != isNegated
}
