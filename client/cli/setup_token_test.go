package cli

import (
	"context"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/host"
	"understudy.example/client/operations/setup"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/secure"
)

// tokenReader is implemented by init and join.
type tokenReader interface {
	ReadToken(context.Context, framework.Process) (setup.Token, error)
}

func TestToken_NeverEchoedInErrors(t *testing.T) {
	token := setup.Token{Secret: []string{secure.GenerateSecret()}, Monitors: []string{"10.0.0.3:8080"}}.Text()
	for _, line := range []string{
		"T", "jion T", "token T", "cluster token T", "cluster T", "-T", "join -T", "join --async=T", "join --timeout T", "status -o T",
		"backup verify T", "join --token=T", "join T T", "-join=T", "join --name T", "init --listen T", "help T",
	} {
		var errs strings.Builder
		framework.Process{
			Args: strings.Fields(strings.ReplaceAll(line, "T", token)), Env: func(string) string { return "" },
			Stdout: io.Discard, Stderr: &errs,
		}.Run(t.Context(), Commands())
		require.NotEmpty(t, errs.String(), line)
		require.NotContains(t, errs.String(), token[40:50], line)
	}
}

func newTestToken() setup.Token {
	return setup.Token{Secret: []string{secure.GenerateSecret()}, Monitors: []string{"10.0.0.3:8080"}}
}

// The argument need not look like a token, because it may be a truncated one.
func TestToken_RejectedAsArgument(t *testing.T) {
	for _, line := range []string{
		"join T", "-join T", "join T --replace", "join --name n T", "join -- T", "join -token T", "join -",
		"init T", "init --replace T", "init -", "cluster token T",
	} {
		got := run(t, "", strings.Fields(strings.ReplaceAll(line, "T", "s3cret"))...)
		require.Equal(t, problem.ExitUsage, got.code, line)
		require.Contains(t, got.stderr, "not accepted as an argument", line)
		require.NotContains(t, got.stdout+got.stderr, "s3cret", line)
	}
}

// joinedMachine is a node whose cluster is unreachable.
type joinedMachine struct{ fakeMachine }

func (joinedMachine) Dial(context.Context, string, string) (net.Conn, error) {
	return nil, io.ErrClosedPipe
}

func TestReadToken_Sources(t *testing.T) {
	stdinToken, fileToken, localToken := newTestToken(), newTestToken(), newTestToken()
	localToken.Nodes = []string{"10.0.0.1:8080"}
	wrapped := "\r\n" + stdinToken.Text()[:72] + "\r\n" + stdinToken.Text()[72:] + "\r\n"
	file := filepath.Join(t.TempDir(), "token")
	require.NoError(t, os.WriteFile(file, []byte(fileToken.Text()+"\n"), 0o600))
	empty, joined := newFakeMachine(t, nil), joinedMachine{newFakeMachine(t, map[string]string{
		"etc/understudy/secret": localToken.Secret[0],
		"etc/understudy/node.env": "UNDERSTUDY_NAME=one\nUNDERSTUDY_LISTEN=10.0.0.1:8080\n" +
			"UNDERSTUDY_MONITORS=10.0.0.3:8080\nUNDERSTUDY_SECRET_FILE=/etc/understudy/secret\n",
	})}
	for name, tt := range map[string]struct {
		machine     host.Machine
		line, stdin string
		want        setup.Token
		staysOpen   bool
		wantErr     string
	}{
		"standard input":      {machine: empty, line: "join", stdin: stdinToken.Text(), want: stdinToken},
		"file":                {machine: empty, line: "join --token-file '" + file + "'", stdin: stdinToken.Text(), want: fileToken},
		"lost monitor":        {machine: empty, line: "init --replace --token-file '" + file + "'", want: fileToken},
		"no token":            {machine: empty, line: "init --replace", stdin: "\n", wantErr: "requires the token"},
		"endless file":        {machine: empty, line: "join --token-file /dev/zero", wantErr: "invalid token"},
		"joined":              {machine: joined, line: "join", stdin: "\n", want: localToken},
		"joined, new monitor": {machine: joined, line: "init --replace", want: localToken},
		"joined, new token":   {machine: joined, line: "join", stdin: stdinToken.Text(), want: stdinToken},
		"joined, empty file":  {machine: joined, line: "join --token-file /dev/null", wantErr: "requires the token"},
		"wrapped, CRLF":       {machine: empty, line: "join", stdin: wrapped, want: stdinToken},
		"open pipe":           {machine: empty, line: "join", stdin: wrapped, staysOpen: true, want: stdinToken},
		"joined, idle pipe":   {machine: joined, line: "join", staysOpen: true, want: localToken},
		"joined, open pipe":   {machine: joined, line: "join", stdin: wrapped, staysOpen: true, want: stdinToken},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				args, err := parseLine(tt.line)
				require.NoError(t, err)
				p := framework.Process{Machine: tt.machine, Stdin: strings.NewReader(tt.stdin), Stderr: io.Discard}
				if tt.staysOpen {
					r, w := io.Pipe()
					defer func() { require.NoError(t, w.Close()) }()
					p.Stdin = io.MultiReader(p.Stdin, r)
				}
				ctx, cancel := context.WithTimeout(t.Context(), args.Globals.Timeout)
				defer cancel()
				got, err := args.Command.(tokenReader).ReadToken(ctx, p)
				if tt.wantErr != "" {
					require.ErrorContains(t, err, tt.wantErr)
					return
				}
				require.NoError(t, err)
				require.Equal(t, tt.want, got)
			})
		})
	}
}

func TestJoin_TimesOutOnOpenPipe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := io.Pipe()
		args, err := parseLine("join")
		require.NoError(t, err)
		p := framework.Process{Machine: newFakeMachine(t, nil), Stdin: r}
		err = args.Command.Run(t.Context(), framework.Session{Process: p, GlobalFlags: args.Globals})
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.NoError(t, w.Close())
	})
}
