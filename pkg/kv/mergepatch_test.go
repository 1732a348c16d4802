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
		``:                         `found end of input, expected an object such as {"name": "Ada"}`,
		`[]`:                       "found an array, expected an object",
		`"a"`:                      "found a string, expected an object",
		`12`:                       "found a number, expected an object",
		`null`:                     "found a null, expected an object",
		`hello`:                    `found 'h', expected an object`,
		`{"age": 41}`:              `value of key "age" is a number: expected a string, or null to delete the key`,
		`{"age": -1}`:              `value of key "age" is a number`,
		`{"ok": true}`:             `value of key "ok" is a boolean`,
		`{"ok": false}`:            `value of key "ok" is a boolean`,
		`{"a": []}`:                `value of key "a" is an array`,
		`{"a": {"b": "c"}}`:        `value of key "a" is an object`,
		`{"a": nulls}`:             `value of key "a" is 'n'`,
		`{"a": }`:                  `value of key "a" is '}'`,
		`{"a":`:                    `found end of input at byte 5, expected a value for key "a"`,
		`{"a"`:                     `found end of input at byte 4, expected a colon after key "a"`,
		`{"a" "b"}`:                `found a string at byte 5, expected a colon after key "a"`,
		`{"a":"b"`:                 "found end of input at byte 8, expected a comma or the closing brace",
		`{"a":"b" "c":"d"}`:        "found a string at byte 9, expected a comma or the closing brace",
		`{"a":"b",}`:               "found '}' at byte 9, expected a key in double quotes",
		`{,}`:                      "found ',' at byte 1, expected a key in double quotes",
		`{a:"b"}`:                  "found 'a' at byte 1, expected a key in double quotes",
		`{true:"b"}`:               "found a boolean at byte 1, expected a key in double quotes",
		`{"a":"b"} {}`:             "found an object at byte 10 after the top-level object",
		`{"a":"b"}x`:               "found 'x' at byte 9 after the top-level object",
		`{"a":"1","a":"2"}`:        `duplicate key "a"`,
		`{"a":"1","\u0061":null}`:  `duplicate key "a"`,
		`{"a":"b`:                  "unterminated string at byte 5",
		`{"a":"b\"`:                "unterminated string at byte 5",
		`{"a":"b\`:                 "unterminated string at byte 5",
		`{"a":"\x"}`:               "invalid escape sequence at byte 6",
		`{"a":"\u12"}`:             "invalid escape sequence at byte 6",
		`{"a":"\u+123"}`:           "invalid escape sequence at byte 6",
		`{"a":"\ud83d"}`:           "unpaired surrogate at byte 6",
		`{"a":"\ude00\ud83d"}`:     "unpaired surrogate at byte 6",
		"{\"a\":\"b\nc\"}":         `control character in string at byte 7: escape it as \u000a`,
		"{\"a\":\"\\n\x1f\"}":      `control character in string at byte 8: escape it as \u001f`,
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
		if !lossy {
			require.Error(t, errWant, "rejected with %q", err)
		}
	})
}
