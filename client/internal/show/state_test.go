package show

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(b []byte) (int, error) { return f(b) }

// printEntries prints entries in the store's order.
func printEntries(ctx context.Context, w io.Writer, entries map[string]string) error {
	state := NewState(w)
	for _, key := range slices.Sorted(maps.Keys(entries)) {
		if err := state.Add(ctx, kv.KeyText(key), []byte(entries[key])); err != nil {
			return err
		}
	}
	return state.End(ctx)
}

func TestState_MatchesJSON(t *testing.T) {
	const special = "<&>\"\\\x00\b\f\n\x7f\u2028\ufffd😀 99999999999999999999"
	for name, entries := range map[string]map[string]string{
		"empty":       {},
		"escapes":     {special: special, "empty": ""},
		"binary":      {"a": "\xff", "base64:": "1", "z": "2", "\xff": "\xfe\xfd"},
		"chunk sizes": {"a": strings.Repeat("v", chunkBytes-1), "b": strings.Repeat("v", chunkBytes), "c": strings.Repeat("v", chunkBytes-1) + "é"},
		"streamed":    {"a": strings.Repeat("€", kv.MaxValue/3), "b": strings.Repeat("\xff", kv.MaxValue), "c": strings.Repeat(special, 20_000)},
	} {
		t.Run(name, func(t *testing.T) {
			object := map[string]any{}
			for key, value := range entries {
				object[kv.KeyText(key)] = Value(value)
			}
			var want, got bytes.Buffer
			require.NoError(t, JSON(&want, object))

			splitsCharacter := false
			w := writerFunc(func(b []byte) (int, error) {
				splitsCharacter = splitsCharacter || !utf8.Valid(b)
				return got.Write(b)
			})
			require.NoError(t, printEntries(t.Context(), w, entries))

			require.Equal(t, want.String(), got.String())
			require.False(t, splitsCharacter)
		})
	}
}

func TestState_PrintsOnlyExcessBeforeEnd(t *testing.T) {
	for size, want := range map[int]int{StateBufferBytes - 1: 0, StateBufferBytes: 0, StateBufferBytes + 1: chunkBytes} {
		var out bytes.Buffer
		state := NewState(&out)

		value := bytes.Repeat([]byte("v"), size-len("{\n  \"k\": \"\""))
		require.NoError(t, state.Add(t.Context(), "k", value))
		require.Equal(t, want, out.Len())
		require.Equal(t, want > 0, state.IsStreaming())

		require.NoError(t, state.End(t.Context()))
		require.True(t, json.Valid(out.Bytes()))
	}
}

func TestState_BoundsWaitForReader(t *testing.T) {
	const interruptAfter = 24 * time.Hour
	for name, c := range map[string]struct {
		size  int
		pause time.Duration // before each write
		want  error
	}{
		"slow reader":     {StateBufferBytes, stallTimeout - 1, nil},
		"stalled reader":  {StateBufferBytes, stallTimeout + 1, errReaderStalled},
		"buffered output": {StateBufferBytes / 2, time.Hour, nil},
		"interrupt":       {1, interruptAfter + 1, context.DeadlineExceeded},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), interruptAfter)
				defer cancel()
				w := writerFunc(func(b []byte) (int, error) {
					time.Sleep(c.pause)
					return len(b), nil
				})

				err := printEntries(ctx, w, map[string]string{"k": strings.Repeat("v", c.size)})

				require.ErrorIs(t, err, c.want)
				time.Sleep(c.pause) // An abandoned write is still in progress.
			})
		})
	}
}
