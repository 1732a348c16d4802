package backup

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// backupWithGap returns a backup of maps a and b. Map a announces two keys and is aborted after yielding keys. If keys
// is nil, it is aborted before it starts.
func backupWithGap(t *testing.T, keys []entry) []byte {
	var out bytes.Buffer
	w, err := newWriter(&out, header{Maps: []string{"a", "b"}})
	require.NoError(t, err)
	if keys != nil {
		require.Error(t, w.writeMap(mapLine{Map: "a", Revision: 9, Keys: 2}, func(yield func(entry) error) error {
			for _, e := range keys {
				if err := yield(e); err != nil {
					return err
				}
			}
			return errors.New("gone")
		}))
	}
	require.NoError(t, w.writeMissing(newMissing("a", "no primary")))
	require.NoError(t, w.writeMap(mapLine{Map: "b", Revision: 9, Keys: 1}, func(yield func(entry) error) error {
		return yield(backupEntry("k", "v"))
	}))
	return out.Bytes()
}

func TestCheck_ReportsMapAbortedAtAnyPoint(t *testing.T) {
	threeKeys := []entry{backupEntry("1", ""), backupEntry("2", ""), backupEntry("3", "")}
	for i, keys := range [][]entry{nil, {}, threeKeys[:1], threeKeys[:2], threeKeys, {backupEntry("", "invalid")}} {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			text := backupWithGap(t, keys)
			require.True(t, IsIntact(bytes.NewReader(text)))
			found, err := Check(bytes.NewReader(text))
			require.ErrorIs(t, err, ErrIncomplete)
			require.Equal(t, []Map{{Name: "b", Keys: 1, Revision: 9}}, found.Maps)
			require.Equal(t, []Missing{{Map: "a", Reason: "no primary"}}, found.Missing)
		})
	}
}

func TestCheck_DistinguishesCorruptionFromMissingMap(t *testing.T) {
	text := backupWithGap(t, []entry{backupEntry("1", "")})
	for i := range text {
		changed := bytes.Clone(text)
		changed[i] ^= 1
		for _, bad := range [][]byte{text[:i], changed} {
			err := check(bytes.NewReader(bad))
			require.Error(t, err, "at %d", i)
			require.NotErrorIs(t, err, ErrIncomplete, "at %d", i)
		}
	}
}

func TestNewMissing_TruncatesReason(t *testing.T) {
	require.LessOrEqual(t, len(newMissing("a", strings.Repeat("x", maxLineBytes)).Reason), maxReasonBytes+len("…"))
}
