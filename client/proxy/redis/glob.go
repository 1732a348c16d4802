package redis

import "strings"

// literalPrefix returns a prefix of all keys that match pattern.
func literalPrefix(pattern string) string {
	if i := strings.IndexAny(pattern, `*?[\`); i >= 0 {
		return pattern[:i]
	}
	return pattern
}

// matchGlob reports whether key matches a pattern of KEYS. Unlike [path.Match], it works on bytes, gives the slash no
// meaning and accepts every pattern. It backtracks only to the latest star, so its time is not exponential; see
// https://research.swtch.com/glob.
func matchGlob(pattern, key string) bool {
	var afterStar, keyAtStar string
	hasStar := false

	for key != "" {
		if strings.HasPrefix(pattern, "*") {
			pattern = pattern[1:]
			afterStar, keyAtStar, hasStar = pattern, key, true
			continue
		}

		rest, ok := matchByte(pattern, key[0])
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
	return strings.TrimLeft(pattern, "*") == ""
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
