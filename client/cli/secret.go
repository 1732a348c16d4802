package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"understudy.example/pkg/transport/secure"
)

// Values for [command.printsSecret].

func alwaysPrintsSecret(*arguments) bool { return true }

func printsBackup(a *arguments) bool { return a.operand == "-" }

func printsPassword(a *arguments) bool {
	return a.newLoginFile == "-" || (a.certDir == "" && a.newLoginFile == "" && a.newPasswordFile == "" && !a.finish)
}

// makePrivate removes group and other permissions from the file that standard output is redirected to, if any. Shells
// usually create it world-readable.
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
		return fmt.Errorf("cannot make the output file private, so no secret was written: %w", err)
	}
	return nil
}

// newSecret prints a new secret for a secret file.
func (r runner) newSecret(context.Context) error {
	_, err := fmt.Fprintln(r.Stdout, secure.GenerateSecret())
	return err
}

// printCA prints the CA certificate of each secret in the secret file.
func (r runner) printCA(context.Context) error {
	if err := r.args.loadMachineSettings(r.Machine, r.Env); err != nil {
		return err
	}
	if r.args.secretFile == "" {
		return usageError("the cluster secret is required: add --secret-file FILE")
	}
	authorities, err := secure.ReadFile(r.args.secretFile)
	for _, a := range authorities {
		_, writeErr := r.Stdout.Write(a.PEM())
		err = errors.Join(err, writeErr)
	}
	return err
}
