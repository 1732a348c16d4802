package main

import (
	"errors"
	"fmt"
	"io"
	"os"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/secure"
)

func checkCA(in *invocation) error {
	if in.secretFile == "" {
		return missing("the cluster's secret: write -ca -secret-file FILE")
	}
	return nil
}

// makesSecret returns true for actions that print a secret, a password or a backup.
func (in *invocation) makesSecret() bool {
	return in.command.name == "new-secret" || in.command.name == "backup" && in.operand == "-" || in.certTo == "" && (in.command.name == "add-user" || in.command.name == "new-password")
}

// keepPrivate takes the rights of others away from the file to which stdout goes: the shell has
// usually created it so that all users of the machine can read it.
func keepPrivate(stdout io.Writer) error {
	f, ok := stdout.(*os.File)
	if !ok {
		return nil
	}
	info, err := f.Stat()
	if err != nil || !info.Mode().IsRegular() || info.Mode()&0o077 == 0 {
		return err
	}
	if err := f.Chmod(info.Mode().Perm() &^ 0o077); err != nil {
		return fmt.Errorf("others could read the file for the secret, so none was made: %w", err)
	}
	return nil
}

func (p Process) runLocal(in *invocation) int {
	err := p.printSecret(in)
	if err != nil {
		p.complain(err)
		return problem.ExitFailed
	}
	return problem.ExitDone
}

// printSecret prints a new line for a secret file, or the certificates of the authorities of an
// existing one.
func (p Process) printSecret(in *invocation) error {
	if in.command.name == "new-secret" {
		_, err := fmt.Fprintln(p.Stdout, secure.NewLine())
		return err
	}
	authorities, err := secure.ReadFile(in.secretFile)
	for _, a := range authorities {
		_, failed := p.Stdout.Write(a.PEM())
		err = errors.Join(err, failed)
	}
	return err
}
