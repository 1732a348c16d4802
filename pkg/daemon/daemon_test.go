package daemon

import (
	"context"
	"errors"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/rs/zerolog"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/spool"
)

type fakeOptions struct{ err error }

func (o fakeOptions) Validate() error { return o.err }

func (fakeOptions) common() Options { return Options{Log: zerolog.Nop()} }

func TestMain_ReturnsExitCode(t *testing.T) {
	errInjected := errors.New("injected error")
	for _, c := range []struct {
		name    string
		parse   error
		options fakeOptions
		run     error
		code    int
		stderr  string
	}{
		{"runs", nil, fakeOptions{}, nil, problem.ExitOK, ""},
		{"help", pflag.ErrHelp, fakeOptions{}, errInjected, problem.ExitOK, ""},
		{"invalid flag", errInjected, fakeOptions{}, nil, problem.ExitUsage, "role: injected error\n"},
		{"invalid value", nil, fakeOptions{errInjected}, nil, problem.ExitUsage, "role: injected error\n"},
		{"run fails", nil, fakeOptions{}, errInjected, problem.ExitFailed, "role: injected error\n"},
	} {
		t.Run(c.name, func(t *testing.T) {
			var stderr strings.Builder
			code := Main([]string{"-a"}, &stderr, "role",
				func(args []string, _ *spool.Writer) (fakeOptions, error) {
					require.Equal(t, []string{"-a"}, args)
					return c.options, c.parse
				},
				func(ctx context.Context, _ fakeOptions) error {
					require.NoError(t, ctx.Err())
					return c.run
				})
			require.Equal(t, c.code, code)
			require.Equal(t, c.stderr, stderr.String())
		})
	}
}

// An uncaught SIGHUP would terminate the test process.
func TestMain_IgnoresSIGHUP(t *testing.T) {
	parse := func([]string, *spool.Writer) (fakeOptions, error) { return fakeOptions{}, nil }
	Main(nil, os.Stderr, "role", parse, func(ctx context.Context, _ fakeOptions) error {
		require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGHUP))
		require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGTERM))
		<-ctx.Done()
		require.ErrorContains(t, context.Cause(ctx), syscall.SIGTERM.String())
		return nil
	})
}
