package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"understudy.example/client/backup"
	"understudy.example/client/internal/keyfile"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
)

// This file implements -update. Package keyfile parses its input.

func checkUpdate(args *arguments) error {
	if args.quiet && args.changedFlags["output"] {
		return errors.New("--quiet prints nothing: remove -o")
	}
	if len(args.operands) > 0 {
		return fmt.Errorf("-update takes its file as a flag: use -update -file %s", args.operand)
	}
	if args.file == "" {
		return errors.New("-update requires a file of key=value lines: use -update -file FILE")
	}
	return nil
}

// update sets a file's keys in one transaction and prints the map. The entire file is read before anything is sent.
func (r runner) update(ctx context.Context) error {
	u, err := readUpdate(ctx, r.args.file, r.args.fileFormat, r.Stdin)
	if err != nil {
		return fmt.Errorf("%w (nothing was sent)", err)
	}
	for _, note := range u.Notes {
		r.notify(note)
	}
	return r.withMap(ctx, func(c *understudy.Client) error {
		_, err := whileExpiring(ctx, func() (*kv.TxnResult, error) { return c.Txn(ctx, u.Txn, r.idempotencyKey()) })
		if err != nil {
			return r.withRetryHint(err)
		}
		if r.args.quiet {
			return nil
		}

		// A session read would be cheaper, but could show expired keys.
		state, err := whileExpiring(ctx, func() (map[string]string, error) { return c.State(ctx) })
		if err != nil {
			return fmt.Errorf("the keys were set, but the map could not be read afterwards: %w", err)
		}
		return show.JSON(r.Stdout, stateForJSON(state))
	})
}

// whileExpiring repeats a call that timed out while the primary was making progress in deleting expired keys. Such a
// call has no effect.
func whileExpiring[T any](ctx context.Context, call func() (T, error)) (T, error) {
	for {
		result, err := call()
		if problem.CodeOf(err) != problem.Expiring || ctx.Err() != nil {
			return result, err
		}
	}
}

// stateForJSON converts a map's contents to the form that -get-state prints.
func stateForJSON(state map[string]string) map[string]any {
	out := make(map[string]any, len(state))
	for key, value := range state {
		out[kv.KeyText(key)] = show.Value(value)
	}
	return out
}

// readUpdate parses the named file, or in if name is "-".
func readUpdate(ctx context.Context, name string, format keyfile.Format, in io.Reader) (u keyfile.Update, err error) {
	if name == "-" {
		name = "standard input"
	} else {
		f, err := os.Open(name)
		if err != nil {
			return u, err // the error already includes the file name
		}
		defer f.Close()
		if info, err := f.Stat(); err == nil && info.IsDir() {
			return u, fmt.Errorf("%s is a directory: specify a file of key=value lines or JSON", name)
		}
		in = f
	}

	data, err := readInput(ctx, in, keyfile.MaxBytes+1)
	if err == nil {
		err = backup.RejectEtcdSnapshot(data)
	}
	if err == nil {
		u, err = keyfile.Parse(name, format, data)
	}
	if err != nil {
		return u, fmt.Errorf("%s: %w", name, err)
	}
	return u, nil
}
