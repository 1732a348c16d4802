package kv

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestParsePatch_Valid(t *testing.T) {
	for text, want := range map[string]map[string]*string{
		`{}`:                             {},
		" \r\n\t{ } ":                    {},
		`{"a":"1"}`:                      {"a": new("1")},
		` { "a" : "1" , "b" : null } `:   {"a": new("1"), "b": nil},
		`{"":""}`:                        {"": new("")},
		`{"é\u00e9":"\"\\\/\b\f\n\r\t"}`: {"éé": new("\"\\/\b\f\n\r\t")},
		`{"\ud83d\ude00":"x\uD83D\uDE00y\u0000"}`: {"😀": new("x😀y\x00")},
		`{"a":"\\","b":"\""}`:                     {"a": new(`\`), "b": new(`"`)},
	} {
		got, err := ParsePatch([]byte(text))
		require.NoError(t, err, text)
		require.Equal(t, want, got, text)
	}
}

func TestParsePatch_Errors(t *testing.T) {
	for text, wantErr := range map[string]string{
		``:                         `found end of input at byte 0 while reading an object such as {"name": "Ada"}`,
		`[]`:                       "found an array at byte 0, expected an object",
		`"a"`:                      "found a string at byte 0, expected an object",
		`12`:                       "found a number at byte 0, expected an object",
		`null`:                     "found a null at byte 0, expected an object",
		`hello`:                    "invalid character 'h' at start of value at byte 0 while reading an object",
		`{"age": 41}`:              `value of key "age" is a number: expected a string, or null to delete the key`,
		`{"age": -1}`:              `value of key "age" is a number`,
		`{"ok": true}`:             `value of key "ok" is a boolean`,
		`{"ok": false}`:            `value of key "ok" is a boolean`,
		`{"a": []}`:                `value of key "a" is an array`,
		`{"a": {"b": "c"}}`:        `value of key "a" is an object`,
		`{"a": nulls}`:             "invalid character 's' after object value (expecting ',' or '}') at byte 10",
		`{"a": }`:                  "missing value after object name at byte 6",
		`{"a":`:                    "found end of input at byte 5 while reading a value",
		`{"a"`:                     "found end of input at byte 4 while reading a value",
		`{"a" "b"}`:                `invalid character '"' after object name (expecting ':') at byte 5`,
		`{"a":"b"`:                 "found end of input at byte 8 while reading an object",
		`{"a":"b" "c":"d"}`:        `invalid character '"' after object value (expecting ',' or '}') at byte 9`,
		`{"a":"b",}`:               "invalid character ',' at start of value at byte 8",
		`{,}`:                      "invalid character ',' at start of value at byte 1",
		`{a:"b"}`:                  "invalid character 'a' at start of value at byte 1",
		`{true:"b"}`:               "object member name must be a string at byte 1",
		`{"a":"b"} {}`:             "found '{' at byte 10 after the top-level object",
		`{"a":"b"}x`:               "found 'x' at byte 9 after the top-level object",
		`{"a":"1","a":"2"}`:        `duplicate key "a"`,
		`{"a":"1","\u0061":null}`:  `duplicate key "a"`,
		`{"a":"b`:                  "found end of input at byte 7 while reading a value",
		`{"a":"b\"`:                "found end of input at byte 9 while reading a value",
		`{"a":"b\`:                 "found end of input at byte 8 while reading a value",
		`{"a":"\x"}`:               "invalid escape sequence `\\x` in string at byte 6",
		`{"a":"\u12"}`:             "invalid escape sequence `\\u12\"}` in string at byte 6",
		`{"a":"\u+123"}`:           "invalid escape sequence `\\u+123` in string at byte 6",
		`{"a":"\ud83d"}`:           "invalid surrogate pair `\\ud83d\"}` in string at byte 6",
		`{"a":"\ude00\ud83d"}`:     "invalid surrogate pair `\\ude00\\ud83d` in string at byte 6",
		"{\"a\":\"b\nc\"}":         `invalid character '\n' in string (expecting non-control character) at byte 7`,
		"{\"a\":\"\\n\x1f\"}":      `invalid character '\x1f' in string (expecting non-control character) at byte 8`,
		"{\"a\":\"b\xffc\"}":       "invalid UTF-8 at byte 7",
		"{\"\xe2\x82\":\"b\xff\"}": "invalid UTF-8 at byte 2",
		"{\"a\":\"\ufffd\xff\"}":   "invalid UTF-8 at byte 9",
	} {
		got, err := ParsePatch([]byte(text))
		require.ErrorContains(t, err, "invalid JSON: "+wantErr, text)
		require.Equal(t, problem.BadRequest, problem.CodeOf(err), text)
		require.Nil(t, got)
	}
}

func TestParsePatch_StopsAtOversizedKey(t *testing.T) {
	key := strings.Repeat("~", 2*MaxKey)
	_, err := ParsePatch([]byte(`{"` + key + `":null}`))
	require.NoError(t, err)

	key += "~"
	_, err = ParsePatch([]byte(`{"` + key + `":x`))
	require.Equal(t, CheckKey(key), err)
}

// FuzzParsePatch compares ParsePatch with encoding/json. They must agree, except on invalid input that encoding/json
// tolerates.
func FuzzParsePatch(f *testing.F) {
	f.Add([]byte(`{"a":"1","b":null}`))
	f.Add([]byte(`{"\ud83d\ude00":"\"\\\/\b\f\n\r\t\u00e9"}`))
	f.Add([]byte(`{"a":"1","a":"2"}`))
	f.Add([]byte(`{"a":"\ud83d"}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		got, err := ParsePatch(text)
		var want map[string]*string
		errWant := json.Unmarshal(text, &want)
		if err == nil {
			require.NoError(t, errWant)
			require.Equal(t, want, got)
			for key, value := range got {
				require.True(t, utf8.ValidString(key))
				require.True(t, value == nil || utf8.ValidString(*value))
			}
			return
		}
		lossy := !utf8.Valid(text) || strings.Contains(err.Error(), "duplicate") ||
			strings.Contains(err.Error(), "surrogate") || string(bytes.TrimSpace(text)) == "null"
		if !lossy && len(text) <= 2*MaxKey { // a longer text may contain an oversized key
			require.Error(t, errWant, "rejected with %q", err)
		}
	})
}
