package main

import (
	"errors"
	"fmt"
	"io"
	"os"

	"understudy.example/pkg/transport/secure"
)

// checkCA refuses -ca without a secret. It cannot be the check in the action's row: that runs before the machine's
// settings are read, which may name the secret.
func checkCA(args *arguments) error {
	if args.action.name == "ca" && args.secretFile == "" {
		return errors.New("-ca needs the cluster's secret: write -ca -secret-file FILE")
	}
	return nil
}

// printsSecret reports whether the action prints a secret, a password, a token or a backup to standard output.
func (a *arguments) printsSecret() bool {
	switch a.action.name {
	case "new-secret", "init", "token", "page":
		return true
	case "backup":
		return a.operand == "-"
	case "add-user", "new-password":
		return a.certDir == "" && a.newLoginFile == ""
	}
	return false
}

// makePrivate leaves only the owner's permissions on the file to which standard output is redirected, if there is
// one. A shell usually creates that file readable by all users of the machine.
func makePrivate(stdout io.Writer) error {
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

// printSecret prints a new line for a secret file. For -ca it prints the certificates of the authorities that belong
// to an existing secret file instead.
func (p Process) printSecret(args *arguments) error {
	if args.action.name == "new-secret" {
		_, err := fmt.Fprintln(p.Stdout, secure.NewLine())
		return err
	}
	authorities, err := secure.ReadFile(args.secretFile)
	for _, a := range authorities {
		_, writeErr := p.Stdout.Write(a.PEM())
		err = errors.Join(err, writeErr)
	}
	return err
}
