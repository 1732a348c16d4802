package redis

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/safepath"
	"understudy.example/client/redis/migrate"
	"understudy.example/pkg/problem"
)

// copyCommand implements redis copy.
type copyCommand struct {
	from, to              redisOperand
	replace, flush, merge bool
}

func (c *copyCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "copy FROM TO",
		SuggestFor: "migrate",
		Short:      "Copy and verify data between Redis URLs and RDB files",
		Long: `

Stop the clients of both first, unless TO is a file. It copies all databases
with their TTLs, or one if both URLs end in /N, and fails if it skipped anything
or the source changed. Rerun a failed copy with --flush.
` + redisURLHelp,

		MinArgs:     2,
		Flags:       c.flags,
		UnusedFlags: framework.ConnectionFlags,
		Check:       c.check,
		Route:       framework.NoLogin,
		Timeout:     redisTimeout,
	}
}

func (c *copyCommand) flags(f *pflag.FlagSet) {
	c.from.register(f, "from-password-file", "REDIS_FROM_PASSWORD")
	c.to.register(f, "to-password-file", "REDIS_TO_PASSWORD")
	f.BoolVar(&c.replace, "replace", false, "overwrite a file, or the keys that the target has too")
	f.BoolVar(&c.flush, "flush", false, "like --replace, and delete the keys that only the target has")
	f.BoolVar(&c.merge, "merge", false, "like --replace, and keep the keys that only the target has")
}

func (c *copyCommand) check(line framework.CommandLine) error {
	if err := c.from.parse(line.Operands[0]); err != nil {
		return fmt.Errorf("source: %w", err)
	}
	if err := c.to.parse(line.Operands[1]); err != nil {
		return fmt.Errorf("target: %w", err)
	}

	switch {
	case c.flush && c.merge:
		return errors.New("--flush conflicts with --merge: remove one")
	case c.to.file != "" && !strings.HasSuffix(c.to.file, ".rdb"):
		return errors.New("the target must be a Redis URL, or a path that ends in .env or .rdb")
	case c.to.file != "" && c.from.file != "":
		return errors.New("both operands are files: one must be a Redis URL, or a path that ends in .env")
	case c.to.file != "" && c.merge:
		return errors.New("--merge cannot add to a file: choose another, or pass --replace")
	case c.from.envFile != "" || c.to.envFile != "":
		return nil // Run checks the databases once it has read the files.
	}
	return c.checkDatabases()
}

func (c *copyCommand) checkDatabases() error {
	if c.from.file == "" && c.to.file == "" && c.from.endpoint.HasDatabase() != c.to.endpoint.HasDatabase() {
		return errors.New("only one URL selects a database: end both in /N to copy one, or neither to copy all")
	}
	return nil
}

func (c *copyCommand) mode() migrate.Mode {
	switch {
	case c.flush:
		return migrate.Flush
	case c.merge:
		return migrate.Merge
	case c.replace:
		return migrate.Replace
	}
	return migrate.RequireEmpty
}

func (c *copyCommand) Run(ctx context.Context, s framework.Session) error {
	result, err := c.copy(ctx, s)
	if err != nil {
		return err
	}

	fmt.Fprint(s.Stderr, result.Warnings.Text("warning"), result.Skipped.Text("skipped"))
	err = framework.PrintResult(s, result, func(w io.Writer, r migrate.CopyResult) error {
		text := fmt.Sprintf("keys copied and verified: %d\n", r.Keys)
		if r.Expired > 0 {
			text += fmt.Sprintf("keys that had expired: %d\n", r.Expired)
		}
		_, err := io.WriteString(w, text)
		return err
	})
	if err == nil && len(result.Skipped) > 0 {
		return fmt.Errorf("the copy is incomplete: resolve what was skipped, and %s", c.mode().RerunAdvice())
	}
	return err
}

func (c *copyCommand) copy(ctx context.Context, s framework.Session) (result migrate.CopyResult, _ error) {
	from, release, err := c.from.source(ctx, s)
	if err != nil {
		return result, err
	}
	defer release()
	if server, isServer := from.(migrate.Endpoint); isServer && c.to.file != "" {
		return c.export(ctx, s, server)
	}

	to, err := c.to.resolve(ctx, s)
	if err != nil {
		return result, err
	}
	if err := c.checkDatabases(); err != nil {
		return result, err
	}
	return withProgress(s, func(o migrate.Options) (migrate.CopyResult, error) {
		return migrate.Copy(ctx, from, to, c.mode(), o)
	})
}

// export writes a private file, which appears only once it is complete.
func (c *copyCommand) export(ctx context.Context, s framework.Session, from migrate.Endpoint) (
	result migrate.CopyResult, _ error,
) {
	dir, base, err := safepath.OpenParent(c.to.file)
	if err != nil {
		return result, err
	}
	defer dir.Close()

	replaces := c.mode() != migrate.RequireEmpty
	errExists := problem.Errorf(problem.Forbidden, "%s exists: pass --replace to overwrite it", c.to.file)
	switch existing, err := dir.Lstat(base); {
	case err != nil: // Creating the file reports any other error than that it is new.
	case existing.IsDir():
		return result, fmt.Errorf("%s is a directory", c.to.file)
	case !replaces:
		return result, errExists
	}

	pending, err := safepath.NewPendingFile(dir, base)
	if err != nil {
		return result, fmt.Errorf("create %s: %w", c.to.file, err)
	}
	defer func() { _ = pending.Cleanup() }() // It does something only after another error.

	result, err = withProgress(s, func(o migrate.Options) (migrate.CopyResult, error) {
		return migrate.Export(ctx, from, migrate.File{File: pending.File}, o)
	})
	switch {
	case err != nil:
		return result, err
	case replaces:
		return result, pending.Replace()
	}
	if err = pending.Create(); errors.Is(err, fs.ErrExist) {
		err = errExists
	}
	return result, err
}
