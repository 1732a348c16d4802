package cli

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const sampleState = `{"a\n":"\u0000é","base64:_w":{"base64":"/w=="},"c":""}`

func decodeStateText(text string) (map[string]string, error) {
	entries := map[string]string{}
	err := decodeState(strings.NewReader(text), func(name string, value []byte) error {
		entries[name] = string(value)
		return nil
	})
	return entries, err
}

func TestDecodeState_DetectsTruncation(t *testing.T) {
	entries, err := decodeStateText(sampleState)
	require.NoError(t, err)
	require.Equal(t, map[string]string{"a\n": "\x00é", "base64:_w": "\xff", "c": ""}, entries)

	for n := 1; n < len(sampleState); n++ {
		_, err := decodeStateText(sampleState[:n])
		require.ErrorIs(t, err, errTransferBroken, sampleState[:n])
	}
}

func TestDecodeState_RejectsOtherJSON(t *testing.T) {
	for _, text := range []string{`[]`, `null`, `{"a":1}`, `{"a":null}`, `{"a":{}}`, `{"a":{"base64":"?"}}`, `{"a" "b"}`} {
		_, err := decodeStateText(text)
		require.ErrorContains(t, err, "invalid JSON in response", text)
	}
}

func TestDecodeState_LimitsEachEntry(t *testing.T) {
	for _, size := range []int{maxMemberBytes - 1, maxMemberBytes, maxMemberBytes + 1} {
		_, err := decodeStateText(`{"a":"` + strings.Repeat("v", size-len(`{"a":""`)) + `","b":""}`)
		if size > maxMemberBytes {
			require.ErrorContains(t, err, "an entry exceeds")
		} else {
			require.NoError(t, err)
		}
	}
}

func FuzzDecodeState(f *testing.F) {
	f.Add(sampleState)
	f.Fuzz(func(t *testing.T, text string) {
		entries, err := decodeStateText(text)
		if err != nil {
			return
		}

		var object map[string]json.RawMessage
		require.NoError(t, json.NewDecoder(strings.NewReader(text)).Decode(&object))
		require.Len(t, entries, len(object))
	})
}
