package daemon

import (
	"context"
	"errors"
	"flag"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/spool"
)

type fakeOptions struct{ wrong error }

func (o fakeOptions) Validate() error { return o.wrong }

func (fakeOptions) logger() zerolog.Logger { return zerolog.Nop() }

func TestMainReturnsItsExitCode(t *testing.T) {
	wrong := errors.New("it is wrong")
	for _, c := range []struct {
		name    string
		parse   error
		options fakeOptions
		run     error
		code    int
		said    string
	}{
		{"runs", nil, fakeOptions{}, nil, problem.ExitDone, ""},
		{"help", flag.ErrHelp, fakeOptions{}, wrong, problem.ExitDone, ""},
		{"a flag is wrong", wrong, fakeOptions{}, nil, problem.ExitUsage, "role: it is wrong\n"},
		{"a value is wrong", nil, fakeOptions{wrong}, nil, problem.ExitUsage, "role: it is wrong\n"},
		{"it fails", nil, fakeOptions{}, wrong, problem.ExitFailed, "role: it is wrong\n"},
	} {
		t.Run(c.name, func(t *testing.T) {
			var said strings.Builder
			code := Main([]string{"-a"}, &said, "role",
				func(args []string, _ *spool.Writer) (fakeOptions, error) {
					require.Equal(t, []string{"-a"}, args)
					return c.options, c.parse
				},
				func(ctx context.Context, _ fakeOptions) error {
					require.NoError(t, ctx.Err())
					return c.run
				})
			require.Equal(t, c.code, code)
			require.Equal(t, c.said, said.String())
		})
	}
}

// If SIGHUP is not caught, it ends the process of this test.
func TestSIGHUPDoesNotEndADaemon(t *testing.T) {
	parse := func([]string, *spool.Writer) (fakeOptions, error) { return fakeOptions{}, nil }
	Main(nil, os.Stderr, "role", parse, func(ctx context.Context, _ fakeOptions) error {
		require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGHUP))
		require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGTERM))
		<-ctx.Done()
		require.ErrorContains(t, context.Cause(ctx), syscall.SIGTERM.String())
		return nil
	})
}
