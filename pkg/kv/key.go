package kv

import (
	"encoding/base64"
	"strconv"
	"strings"
	"unicode/utf8"

	"understudy.example/pkg/problem"
)

// CheckKey returns a [problem.Error] if key is invalid.
func CheckKey(key string) error {
	switch {
	case key == "":
		return problem.Errorf(problem.BadRequest, "key is empty: must be 1 to %d bytes", MaxKey)
	case len(key) > MaxKey:
		return problem.Errorf(problem.TooLarge,
			"key %s is too long: %d bytes, limit %d", Quote(key), len(key), MaxKey)
	}
	return nil
}

// NotFound returns the error for a key that does not exist.
func NotFound(key string) *problem.Error {
	return problem.Errorf(problem.NotFound, "key %s not found", Quote(key))
}

// checkRange validates the range from key to end. A bound may be one byte longer than [MaxKey] so that [After] works
// for every key.
func checkRange(key, end string) error {
	switch {
	case end == "":
		return CheckKey(key)
	case len(key) > MaxKey+1 || len(end) > MaxKey+1:
		return problem.Errorf(problem.BadRequest,
			"invalid range from %s to %s: keys are limited to %d bytes", Quote(key), Quote(end), MaxKey)
	case end != NoEnd && end < key:
		return problem.Errorf(problem.BadRequest, "invalid range: end %s is before start %s", Quote(end), Quote(key))
	}
	return nil
}

// NoEnd is the range end that denotes an unbounded range.
const NoEnd = "\x00"

// PrefixEnd returns the exclusive end of the range that starts at prefix and contains all keys with that prefix.
func PrefixEnd(prefix string) string {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] < 0xff {
			return prefix[:i] + string([]byte{prefix[i] + 1})
		}
	}
	return NoEnd
}

// After returns the smallest key that sorts after key. Use it to continue a range after its last entry.
func After(key string) string { return key + "\x00" }

// Covers reports whether key is in the half-open range [start, end). An empty end selects only start, and [NoEnd]
// selects all keys greater than or equal to start.
func Covers(start, end, key string) bool {
	switch end {
	case "":
		return key == start
	case NoEnd:
		return key >= start
	}
	return key >= start && key < end
}

// maxQuotedBytes is the maximum number of key bytes included in an error message.
const maxQuotedBytes = 64

// Quote quotes key for use in an error message, truncating it if it is long.
func Quote(key string) string {
	if len(key) <= maxQuotedBytes {
		return strconv.Quote(key)
	}
	cut := maxQuotedBytes
	for cut > maxQuotedBytes-utf8.UTFMax && !utf8.RuneStart(key[cut]) {
		cut--
	}
	return strconv.Quote(key[:cut]) + "…"
}

// binaryKeyPrefix marks a base64-encoded key.
const binaryKeyPrefix = "base64:"

// KeyText returns the text form of key, as used in JSON and human-readable output. Most keys are returned unchanged. A
// key that is not valid UTF-8 or starts with "base64:" is encoded as "base64:" followed by unpadded base64url.
func KeyText(key string) string {
	if utf8.ValidString(key) && !strings.HasPrefix(key, binaryKeyPrefix) {
		return key
	}
	return BinaryKeyText(key)
}

// BinaryKeyText is like [KeyText] but always returns the base64 form, which [ParseKeyText] accepts for any key.
func BinaryKeyText(key string) string {
	return binaryKeyPrefix + base64.RawURLEncoding.EncodeToString([]byte(key))
}

// ParseKeyText is the inverse of [KeyText]. It returns a [problem.Error] if the encoding or the key is invalid.
func ParseKeyText(text string) (key string, err error) {
	key = text
	if encoded, binary := strings.CutPrefix(text, binaryKeyPrefix); binary {
		bytes, err := base64.RawURLEncoding.DecodeString(encoded)
		if err != nil {
			return "", problem.Errorf(problem.BadRequest,
				`invalid key %s: "base64:" must be followed by unpadded base64url`, Quote(text))
		}
		key = string(bytes)
	}
	return key, CheckKey(key)
}
