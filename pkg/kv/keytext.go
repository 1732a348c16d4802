package kv

import (
	"encoding/base64"
	"strings"
	"unicode/utf8"

	"understudy.example/pkg/problem"
)

// binaryKey begins the text of keys that are not text.
const binaryKey = "base64:"

// KeyText returns a key as text, for JSON and people. Keys are any bytes: one that is not UTF-8, or
// begins with "base64:", becomes "base64:" and its bytes in base64url without padding.
func KeyText(key string) string {
	if utf8.ValidString(key) && !strings.HasPrefix(key, binaryKey) {
		return key
	}
	return BinaryKeyText(key)
}

// BinaryKeyText returns the form of [KeyText] for keys that are not text. [ParseKeyText] takes it for any key.
func BinaryKeyText(key string) string {
	return binaryKey + base64.RawURLEncoding.EncodeToString([]byte(key))
}

// ParseKeyText returns the key of a [KeyText], and checks it.
func ParseKeyText(text string) (key string, err error) {
	key = text
	if encoded, binary := strings.CutPrefix(text, binaryKey); binary {
		bytes, err := base64.RawURLEncoding.DecodeString(encoded)
		if err != nil {
			return "", problem.Errorf(problem.BadRequest, `key %s is not valid: after "base64:" come the bytes in base64url without "="`, Quote(text))
		}
		key = string(bytes)
	}
	return key, CheckKey(key)
}
