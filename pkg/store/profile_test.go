package store

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

func TestParseProfile_Errors(t *testing.T) {
	for text, wantErr := range map[string]string{
		``:                                     "invalid JSON",
		`{`:                                    "invalid JSON",
		`null`:                                 "found null, expected an object with initial, read_only and other_keys",
		`[]`:                                   "found a JSON array, expected an object with initial, read_only and other_keys",
		`{} {}`:                                "trailing data after the JSON object",
		`{"readonly": []}`:                     `unknown field "readonly": valid fields are initial, read_only and other_keys`,
		`{"read_only": "id"}`:                  "read_only contains a JSON string: read_only must be a list of keys",
		`{"read_only": [1]}`:                   "contains a JSON number: read_only must be a list of keys",
		`{"read_only": [""]}`:                  "read_only: key is empty",
		`{"other_keys": "maybe"}`:              `other_keys is "maybe", expected "allow" or "refuse"`,
		`{"other_keys": true}`:                 `other_keys contains a JSON bool`,
		`{"initial": {"age": 41}}`:             `initial: invalid JSON: value of key "age" is a number`,
		`{"initial": {"age": null}}`:           `initial: key "age" is null: initial values must be strings`,
		`{"initial": {"": "x"}}`:               "initial: key is empty",
		`{"initial": {"a": "1", "a": "2"}}`:    `duplicate key "a"`,
		`{"initial": []}`:                      "initial: invalid JSON: found an array",
		`{"initial": {"a": "` + "\xff" + `"}}`: "invalid UTF-8 at byte 19",
		`{"initial": {"a": "` + strings.Repeat("v", kv.MaxValue+1) + `"}}`: "1572865 bytes, limit 1572864",
	} {
		_, err := ParseProfile([]byte(text))
		require.ErrorContains(t, err, wantErr, "%.60s", text)
		require.ErrorContains(t, err, "invalid profile: ")
	}
}

func FuzzParseProfile(f *testing.F) {
	f.Add([]byte(`{"initial": {"a": "1"}, "read_only": ["a"], "other_keys": "refuse"}`))
	f.Add([]byte(`{"initial": null}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		p, err := ParseProfile(text)
		if err != nil {
			return
		}
		m := NewMap()
		err = m.ApplyProfile(at(1, 1), text)
		require.NoError(t, err)
		decoded, err := DecodeMap(bytes.NewReader(encode(t, m.ReadView())))
		require.NoError(t, err)
		require.Equal(t, p, decoded.Profile())
	})
}

func TestParseProfile_RejectsLongKeys(t *testing.T) {
	short := strings.Repeat("k", 1024)
	for _, format := range []string{`{"initial":{%q:""}}`, `{"read_only":[%q]}`} {
		_, err := ParseProfile(fmt.Appendf(nil, format, short))
		require.NoError(t, err)

		_, err = ParseProfile(fmt.Appendf(nil, format, short+"k"))
		require.ErrorContains(t, err, "1025 bytes, limit 1024")
	}
}
