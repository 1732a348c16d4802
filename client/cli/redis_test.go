package cli

import (
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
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

func TestRedis_ReadsURLFromEnvFile(t *testing.T) {
	file := filepath.Join(t.TempDir(), "redis.env")
	for text, want := range map[string]string{
		"A=1\nREDIS_URL=unix://:hunter2@/missing.sock\n": "/missing.sock",
		"REDIS_URL=redis://:hunter2@a/1\n":               "only one URL selects a database",
		"REDIS_URL=redis://:hunter2/@a\n":                "REDIS_URL in",
		"export REDIS_URL='redis://:hunter2@a/1'":        "only one URL selects a database",
		"PASSWORD=hunter2\n":                             "has no line REDIS_URL",
	} {
		require.NoError(t, os.WriteFile(file, []byte(text), 0o600))

		r := run(t, "", "redis", "copy", file, "redis://b")
		require.NotZero(t, r.code, text)
		require.Contains(t, r.stderr, want)
		require.NotContains(t, r.stderr, "hunter2")
	}
}

// The server has a self-signed certificate. It demands a password, which shows that the handshake has succeeded.
func TestRedis_SkipsVerificationOnlyOnRequest(t *testing.T) {
	server := httptest.NewUnstartedServer(nil)
	server.Config.ConnState = func(conn net.Conn, state http.ConnState) {
		if state == http.StateNew {
			_, _ = io.WriteString(conn, "-NOAUTH\r\n")
			_, _ = io.Copy(io.Discard, conn)
		}
	}
	server.StartTLS()
	defer server.Close()

	url := "rediss://" + server.Listener.Addr().String()
	for _, line := range []string{"redis check URL", "redis copy URL URL"} {
		r := run(t, "", strings.Fields(strings.ReplaceAll(line, "URL", url))...)
		require.Contains(t, r.stderr, "skip verification with ?ssl_cert_reqs=none")
		require.NotContains(t, r.stderr, "warning")

		r = run(t, "", strings.Fields(strings.ReplaceAll(line, "URL", url+"?ssl_cert_reqs=none"))...)
		require.Contains(t, r.stderr, "warning: the certificate of")
		require.Contains(t, r.stderr, "requires a password")
	}
}

func TestLogProgress_PrintsEveryFiveSeconds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var stderr strings.Builder
		report := framework.LogProgress(framework.Session{Stderr: &stderr})
		for second := range 12 {
			report(strconv.Itoa(second))
			time.Sleep(time.Second)
		}

		require.Equal(t, []string{"5", "10"}, regexp.MustCompile(`\d+`).FindAllString(stderr.String(), -1))
	})
}
