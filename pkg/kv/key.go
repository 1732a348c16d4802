package kv

import (
	"encoding/base64"
	"strconv"
	"strings"
	"unicode/utf8"

	"understudy.example/pkg/problem"
)

// CheckKey returns a [problem.Error] if the key is not valid.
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

// checkRange returns an error unless key and end form a valid range. A bound may be one byte longer than a key, so
// that [After] works for every key.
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

// NoEnd as the end of a range means that the range has no end.
const NoEnd = "\x00"

// PrefixEnd returns the end of the range of all keys that begin with prefix. The range begins at prefix itself.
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

// Covers reports whether key is in the range from begin up to, but not including, end. An empty end selects begin
// alone, and [NoEnd] all keys from begin on.
func Covers(begin, end, key string) bool {
	switch end {
	case "":
		return key == begin
	case NoEnd:
		return key >= begin
	}
	return key >= begin && key < end
}

// maxQuoted bounds the bytes of a key in an error message.
const maxQuoted = 64

// Quote returns a key in quotes for an error message, shortened if it is long.
func Quote(key string) string {
	if len(key) <= maxQuoted {
		return strconv.Quote(key)
	}
	cut := maxQuoted
	for cut > maxQuoted-utf8.UTFMax && !utf8.RuneStart(key[cut]) {
		cut--
	}
	return strconv.Quote(key[:cut]) + "…"
}

// binaryKeyPrefix marks the text form of a key that is encoded in base64.
const binaryKeyPrefix = "base64:"

// KeyText returns the form that a key has in JSON and in output for people. Most keys stay as they are. A key that is
// not UTF-8, or that begins with "base64:", becomes "base64:" followed by its bytes in base64url without padding.
func KeyText(key string) string {
	if utf8.ValidString(key) && !strings.HasPrefix(key, binaryKeyPrefix) {
		return key
	}
	return BinaryKeyText(key)
}

// BinaryKeyText returns the base64 form of [KeyText], even for a key that does not need it. [ParseKeyText] accepts
// this form for every key.
func BinaryKeyText(key string) string {
	return binaryKeyPrefix + base64.RawURLEncoding.EncodeToString([]byte(key))
}

// ParseKeyText is the inverse of [KeyText]. It returns a [problem.Error] if the text or the key is not valid.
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
