package cli

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestRedis_UsageErrorsHidePasswords(t *testing.T) {
	for _, line := range []string{
		"redis redis://:hunter2@a",
		"redis check redis://:hunter2/@a",
		"redis check redis://:hunter2@a --redis-password-file f",
		"redis copy redis://:hunter2@a/0 redis://b",
		"redis copy --timeout redis://:hunter2@a redis://b",
	} {
		r := run(t, "", strings.Fields(line)...)
		require.Equal(t, problem.ExitUsage, r.code, line)
		require.NotContains(t, r.stderr, "hunter2")
	}
}
