package problem

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// documented lists the error codes in the client API documentation.
var documented = []Code{
	"bad_request", "not_updatable", "too_large", "precondition_failed", "id_reused", "session_expired",
	"not_primary", "fenced", "no_primary", "no_leader", "too_few_replicas", "disk_full", "overloaded", "outcome_unknown", "request_expired",
	"compacted", "future_revision", "key_not_found", "lease_not_found", "lease_exists", "would_lose_data", "stale_version", "wrong_cluster", "duplicate_node",
	"stale_registry", "unauthenticated", "forbidden", "unsupported_version", "no_such_map", "expiring", "wrong_type",
}

func TestCodes_MatchDocumentation(t *testing.T) {
	codes := Codes()
	for _, c := range documented {
		require.Contains(t, codes, c)
	}
	for _, c := range []Code{NotFound, OutOfMemory} {
		require.Contains(t, codes, c)
		delete(codes, c)
	}
	require.Len(t, codes, len(documented), "a code was added or removed: update the documentation")
}

func TestCodes_ReturnsCopy(t *testing.T) {
	delete(Codes(), BadRequest)
	require.Contains(t, Codes(), BadRequest)
}

func TestMeaning_IsConsistent(t *testing.T) {
	for c, m := range Codes() {
		t.Run(string(c), func(t *testing.T) {
			require.NotEmpty(t, m.Title)
			require.Equal(t, m, c.Meaning())
			require.Contains(t, []int{ExitFailed, ExitUnavailable, ExitRejected}, m.Exit)
			if m.Retryable {
				require.Equal(t, ExitUnavailable, m.Exit)
			}
		})
	}
}

func TestMeaning_UnknownCodeIsNotRetryable(t *testing.T) {
	m := Code("made_up").Meaning()
	require.False(t, m.Retryable)
	require.Equal(t, ExitFailed, m.Exit)
}

func TestMeaning_OutcomeUnknownIsNotRetryable(t *testing.T) {
	require.False(t, OutcomeUnknown.Meaning().Retryable)
}

func TestTruncate(t *testing.T) {
	for text, want := range map[string]string{"": "", "abcd": "abcd", "abcde": "abcd…", "abcä": "abc…", "äöü": "äö…"} {
		require.Equal(t, want, Truncate(text, 4))
	}
}

func TestCodeOf(t *testing.T) {
	err := fmt.Errorf("put a: %w", Errorf(NotPrimary, "%s is a standby", "app2"))
	require.EqualError(t, err, "put a: app2 is a standby")
	require.Equal(t, NotPrimary, CodeOf(err))
	require.Empty(t, CodeOf(errors.New("plain")))
	require.Empty(t, CodeOf(nil))
}
