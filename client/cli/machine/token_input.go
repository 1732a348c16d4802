package machine

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"golang.org/x/term"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/safepath"
	"understudy.example/client/operations/setup"
	"understudy.example/pkg/sys/textfile"
)

// optionalTokenTimeout is how long a machine that has already joined waits for a token on standard input. Provisioning
// tools and ssh keep it open without writing.
const optionalTokenTimeout = 10 * time.Second

// ErrPromptCanceled reports Ctrl-C or Ctrl-D at the token prompt.
var ErrPromptCanceled = errors.New("interrupted; nothing was changed")

// ReadToken returns the token from --token-file, the terminal or standard input. If the input is empty on a machine
// that already belongs to a cluster, it returns that cluster's token.
func (m *machineFlags) ReadToken(ctx context.Context, p framework.Process) (setup.Token, error) {
	access, _ := setup.LoadAccess(p.Machine.Root()) // Init and Join report unreadable settings.
	isOptional := len(access.Monitors) > 0 && !m.hasTokenFile

	text, err := m.readTokenText(ctx, p, isOptional)
	switch {
	case errors.Is(err, ErrPromptCanceled):
		return setup.Token{}, err
	case err != nil:
		return setup.Token{}, fmt.Errorf("read the token: %w", err)
	case strings.TrimSpace(text) != "":
		return setup.ParseToken(text)
	case isOptional:
		return setup.CurrentToken(ctx, p.Machine)
	}
	return setup.Token{}, errors.New("this command requires the token, at the prompt, on standard input or with " +
		"--token-file FILE: understudy cluster token prints it on any machine of the cluster")
}

// readTokenText reads the input of [machineFlags.ReadToken]. A blocked read cannot be interrupted, so it is abandoned when
// ctx is done, and the process must then exit.
func (m *machineFlags) readTokenText(ctx context.Context, p framework.Process, isOptional bool) (string, error) {
	in := p.Stdin
	if m.hasTokenFile {
		f, err := safepath.Open(m.tokenFile)
		if err != nil {
			return "", err
		}
		defer func() { _ = f.Close() }()
		in = f
	}

	var text string
	read := func() error {
		// A token may be wrapped, and its writer may keep the input open, so the first valid token ends the input.
		lines := bufio.NewScanner(io.LimitReader(textfile.NewReader(in), setup.MaxTokenBytes))
		for !isToken(text) && lines.Scan() {
			text += strings.TrimSpace(lines.Text())
		}
		return lines.Err()
	}

	var timeoutC <-chan time.Time
	if f, ok := in.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		// Unlike term.ReadPassword, raw mode turns echo off before the prompt appears, and is undone after a signal.
		state, err := term.MakeRaw(int(f.Fd()))
		if err != nil {
			return "", err
		}
		defer func() { _ = term.Restore(int(f.Fd()), state) }()
		fmt.Fprint(p.Stderr, "Token (optional if this machine has already joined): ")
		read = func() (err error) {
			text, err = term.NewTerminal(f, "").ReadPassword("")
			if errors.Is(err, io.EOF) { // In raw mode, Ctrl-C sends no signal.
				fmt.Fprint(p.Stderr, "\r\n")
				return ErrPromptCanceled
			}
			return err
		}
	} else if isOptional {
		timeoutC = time.After(optionalTokenTimeout)
	}

	done := make(chan error, 1)
	go func() { done <- read() }()
	select {
	case err := <-done:
		return text, err
	case <-timeoutC:
		p.Notify("no token on standard input after " + optionalTokenTimeout.String() + ": using this machine's own")
		return "", nil
	case <-ctx.Done():
		return "", ctx.Err()
	}
}

func isToken(text string) bool { _, err := setup.ParseToken(text); return err == nil }
