package executor_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
)

func TestMatchGlob(t *testing.T) {
	for pattern, matches := range map[string][]string{
		"*":       {"a/b", "ab", "a*", "b"},
		"a*b":     {"a/b", "ab"},
		"a?":      {"ab", "a*"},
		`a\*`:     {"a*"},
		"[b-a]":   {"b"},
		"a[^*]**": {"a/b", "ab"},
		"a[b":     {"ab"},
		"":        nil,
	} {
		for _, key := range []string{"a/b", "ab", "a*", "b"} {
			require.Equal(t, slices.Contains(matches, key), executor.MatchGlob(pattern, key), "%s against %s", key, pattern)
		}
	}
	require.False(t, executor.MatchGlob(strings.Repeat("a*", 100)+"b", strings.Repeat("a", kv.MaxKey)))
}

func TestChannelsAndPatterns_AreLimited(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Do("SADD s a")
		for _, format := range []string{"PUBLISH %s m", "SUBSCRIBE %s", "PSUBSCRIBE %s", "KEYS %s", "SSCAN s 0 MATCH %s"} {
			for size, want := range map[int]string{executor.MaxPatternBytes - 1: "^[^-]", executor.MaxPatternBytes: "^[^-]", executor.MaxPatternBytes + 1: "^-LIMIT"} {
				require.Regexp(f.T, want, f.Connect().Do(fmt.Sprintf(format, strings.Repeat("x", size))), format)
			}
		}
	})
}
