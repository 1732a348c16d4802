package kv

import (
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
)

func TestKeyText_RoundTrips(t *testing.T) {
	seen := map[string]bool{}
	for _, key := range []string{"a", "é", "\xff", "\xff=", "base64:", "base64:_w", "base64:YQ", "\x00"} {
		text := KeyText(key)
		require.True(t, utf8.ValidString(text))
		require.NotContains(t, text, "=", "key=value files use it as the separator")
		require.False(t, seen[text], text)
		seen[text] = true
		parsed, err := ParseKeyText(text)
		require.NoError(t, err)
		require.Equal(t, key, parsed)
	}
	for _, text := range []string{"", "base64:", "base64:/w==", "base64:_"} {
		_, err := ParseKeyText(text)
		require.Error(t, err, text)
	}
}

func TestPrefixEnd(t *testing.T) {
	keys := []string{""}
	for range 3 { // all strings of up to three of these bytes
		for _, k := range keys {
			for _, b := range []string{"\x00", "\x01", "a", "\xfe", "\xff"} {
				keys = append(keys, k+b)
			}
		}
	}
	for _, prefix := range keys[:31] {
		end := PrefixEnd(prefix)
		for _, key := range keys {
			require.Equal(t, strings.HasPrefix(key, prefix), Covers(prefix, end, key), "%q has the prefix %q", key, prefix)
		}
	}
}

func TestCovers(t *testing.T) {
	for _, tc := range []struct {
		start, end string
		covered    string // subset of a, b, bb, c
	}{
		{"b", "", "b"},
		{"b", NoEnd, "b bb c"},
		{"", NoEnd, "a b bb c"},
		{"a", "b", "a"},
		{"a", "bb", "a b"},
		{"b", "b", ""},
		{"b", "b\x00", "b"},
	} {
		var covered []string
		for _, key := range []string{"a", "b", "bb", "c"} {
			if Covers(tc.start, tc.end, key) {
				covered = append(covered, key)
			}
		}
		require.Equal(t, tc.covered, strings.Join(covered, " "), "from %q to %q", tc.start, tc.end)
	}
}

func TestQuote_Truncates(t *testing.T) {
	require.Equal(t, `"a\n"`, Quote("a\n"))
	require.Equal(t, `"`+strings.Repeat("a", 63)+`"…`, Quote(strings.Repeat("a", 63)+"éé"), "no character is split")
	require.Less(t, len(Quote(strings.Repeat("\x80", MaxKey))), 300)
}
