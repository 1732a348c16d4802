package cli

import (
	"regexp"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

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

func TestLogProgress_PrintsEveryFiveSeconds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var stderr strings.Builder
		report := logProgress(session{Process: Process{Stderr: &stderr}})
		for second := range 12 {
			report(strconv.Itoa(second))
			time.Sleep(time.Second)
		}

		require.Equal(t, []string{"5", "10"}, regexp.MustCompile(`\d+`).FindAllString(stderr.String(), -1))
	})
}
