package cli

import (
	"bufio"
	"os"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"understudy.example/client/cli/framework"
	"understudy.example/client/cli/machine"
	"understudy.example/client/operations/setup"
)

// openPseudoTerminal returns the user's end and the program's end of a new pseudo-terminal.
func openPseudoTerminal(t *testing.T) (user, tty *os.File) {
	t.Helper()
	user, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skipf("no pseudo-terminal: %v", err)
	}
	t.Cleanup(func() { require.NoError(t, user.Close()) })
	require.NoError(t, unix.IoctlSetPointerInt(int(user.Fd()), unix.TIOCSPTLCK, 0))
	n, err := unix.IoctlGetUint32(int(user.Fd()), unix.TIOCGPTN)
	require.NoError(t, err)
	tty, err = os.OpenFile("/dev/pts/"+strconv.Itoa(int(n)), os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, tty.Close()) })
	return user, tty
}

func TestReadToken_PromptsWithoutEcho(t *testing.T) {
	token := newTestToken()
	for name, tt := range map[string]struct {
		typed   string
		want    setup.Token
		wantErr error
	}{
		"Enter":  {typed: token.Text() + "\r", want: token},
		"Ctrl-C": {typed: token.Text() + "\x03", wantErr: machine.ErrPromptCanceled},
	} {
		t.Run(name, func(t *testing.T) {
			user, tty := openPseudoTerminal(t)
			args, err := parseLine("join")
			require.NoError(t, err)
			shown := make(chan string, 1)
			go func() {
				screen := bufio.NewReader(user)
				prompt, _ := screen.ReadString(':')
				_, _ = user.WriteString(tt.typed)
				rest, _ := screen.ReadString('\n')
				shown <- prompt + rest
			}()
			p := framework.Process{Machine: newFakeMachine(t, nil), Stdin: tty, Stderr: tty}
			got, err := args.Command.(tokenReader).ReadToken(t.Context(), p)
			require.ErrorIs(t, err, tt.wantErr)
			require.Equal(t, tt.want, got)
			require.Regexp(t, `^Token [a-z ()]+: (\^C)?\s+$`, <-shown)
			mode, err := unix.IoctlGetTermios(int(tty.Fd()), unix.TCGETS)
			require.NoError(t, err)
			require.NotZero(t, mode.Lflag&unix.ECHO, "echo was not restored")
		})
	}
}
