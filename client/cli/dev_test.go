package cli

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/problem"
)

func TestDev_StatesItsRisks(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()

	var out, warnings strings.Builder
	code := framework.Process{
		Args:   strings.Fields("dev --listen 127.0.0.1:0 --maps orders,users --cache 1=1MiB,15=1048577"),
		Env:    func(string) string { return "" },
		Stdout: interruptingWriter{&out, interrupt},
		Stderr: &warnings,
	}.Run(ctx, Commands())

	require.Equal(t, problem.ExitOK, code)
	require.Regexp(t, `(?s)redis://127.0.0.1:\d+\n.*UNDERSTUDY_MONITOR=127.0.0.1:\d+\n.*keeps nothing`, out.String())
	require.Contains(t, warnings.String(), "no password")
}

func TestDev_RejectsBadInput(t *testing.T) {
	for flags, want := range map[string]string{
		"--maps a,a":         "map a already exists",
		"--maps a/b":         "not a valid map name",
		"--cache 0=1MiB":     "from 1 to 15",
		"--cache 16=1MiB":    "from 1 to 15",
		"--cache 1=1048575":  "at least 1MiB",
		"--cache 1":          "such as 1=64MiB",
		"--listen 6379":      "use IP:PORT",
		"--monitor host:1":   "--monitor",
		"--login shop.login": "--login",
	} {
		res := run(t, "", strings.Fields("dev "+flags)...)
		require.Equal(t, problem.ExitUsage, res.code, flags)
		require.Contains(t, res.stderr, want, flags)
	}
}
