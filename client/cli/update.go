package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/cli/keys"
	"understudy.example/client/internal/keyfile"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
)

// updateCommand implements -update.
type updateCommand struct {
	mapName        string
	file           string
	format         keyfile.Format
	quiet          bool
	idempotencyKey keys.IdempotencyFlag
}

func (c *updateCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "update -file FILE",
		Short: "Set the keys in a file atomically, and print the map",
		Long: `

Files named *.json, *.env, *.env.*, .env* and *.properties are parsed as such,
without expanding variables. JSON is also detected by content: a flat object (null
deletes a key), or the output of etcdctl get -w json or consul kv export. Unless
--format is given, *.csv is rejected, and other files have literal key=value lines.
The limit is 8 MiB, or 4 MiB for a JSON object.`,
		Example: `
  understudy -update -file shop.env
  etcdctl get --prefix '' -w json | understudy -update -file -`,

		MaxArgs: framework.UnlimitedArgs,
		MapName: &c.mapName,
		Flags:   c.flags,
		Check:   c.check,
		Route:   framework.ToAny,

		ReportsClosedOutput: true,
	}
}

func (c *updateCommand) flags(f *pflag.FlagSet) {
	f.StringVar(&c.file, "file", "", "the `FILE`, or - for standard input")
	f.Func("format", "the file's `FORMAT`: env, properties, json or lines", c.format.Set)
	f.BoolVar(&c.quiet, "quiet", false, "do not print the map")
	c.idempotencyKey.Register(f)
}

func (c *updateCommand) check(line framework.CommandLine) error {
	if c.quiet && line.Changed["output"] {
		return errors.New("--quiet prints nothing: remove -o")
	}
	if len(line.Operands) > 0 {
		return fmt.Errorf("-update takes its file as a flag: use -update -file %s", line.Operand())
	}
	if c.file == "" {
		return errors.New("-update requires a file of key=value lines: use -update -file FILE")
	}
	return nil
}

// Run sets a file's keys in one transaction and prints the map. The entire file is read before anything is sent.
func (c *updateCommand) Run(ctx context.Context, s framework.Session) error {
	u, err := readUpdate(ctx, c.file, c.format, s.Stdin)
	if err != nil {
		return fmt.Errorf("%w (nothing was sent)", err)
	}
	for _, note := range u.Notes {
		s.Notify(note)
	}

	return s.WithMap(ctx, c.mapName, func(client *understudy.Client) error {
		err := whileExpiring(ctx, func() error {
			_, err := keys.Commit(ctx, client, u.Txn, c.idempotencyKey)
			return err
		})
		if err != nil {
			return keys.WithRetryHint(err)
		}
		if c.quiet {
			return nil
		}

		err = printState(ctx, s, func(out *show.State) error {
			return whileExpiring(ctx, func() error { return scanState(ctx, client, out) })
		})
		if err != nil {
			return fmt.Errorf("the keys were set, but the map could not be printed: %w", err)
		}
		return nil
	})
}

// whileExpiring repeats a call that timed out while the primary was making progress in deleting expired keys. Such a
// call has no effect.
func whileExpiring(ctx context.Context, call func() error) error {
	for {
		err := call()
		if problem.CodeOf(err) != problem.Expiring || ctx.Err() != nil {
			return err
		}
	}
}

// scanState adds all entries of the map to out. A session read would be cheaper, but could show expired keys.
func scanState(ctx context.Context, client *understudy.Client, out *show.State) error {
	hasBegun := false
	for e, err := range client.Scan(ctx, "") {
		switch {
		case problem.CodeOf(err) == problem.Compacted: // Its own message advises watchers.
			return brokenTransferError(errors.New("its revision has been compacted"))
		case err != nil && hasBegun:
			return brokenTransferError(err)
		case err != nil:
			return err
		}

		hasBegun = true
		if err := out.Add(ctx, kv.KeyText(e.Key), e.Value); err != nil {
			return err
		}
	}
	return nil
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

	data, err := framework.ReadInput(ctx, in, keyfile.MaxBytes+1)
	if err != nil {
		return u, fmt.Errorf("%s: %w", name, err)
	}
	if err := backup.RejectEtcdSnapshot(data); err != nil {
		return u, fmt.Errorf("%s: %w", name, err)
	}

	u, err = keyfile.Parse(name, format, data)
	if err != nil {
		return u, fmt.Errorf("%s: %w", name, err)
	}
	return u, nil
}
