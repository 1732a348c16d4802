package keys

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/term"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/keyfile"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
)

const errNoValue framework.UsageError = "the value is missing: use put KEY VALUE or put KEY < FILE"

// putCommand implements put.
type putCommand struct {
	key            string
	value          string
	hasValue       bool
	mapName        string
	ttl            time.Duration
	keepTTL        bool
	ifRevision     kv.Revision // 0 if the flag is unset
	ifAbsent       bool
	idempotencyKey IdempotencyFlag
}

func (c *putCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "put KEY [VALUE]",
		SuggestFor: "set",
		Short:      "Set a key",
		Long: `

If VALUE is - or missing, the value is read from standard input, byte for byte.
Only - accepts empty input or a terminal.

Write -- before a key or value that begins with a dash. Write a binary key as
base64:DATA, as list prints it.`,
		Example: `
  understudy put session/7 open --ttl 30s
  understudy put -- balance -5`,

		MinArgs: 1,
		MaxArgs: 2,
		MapName: &c.mapName,
		Flags:   c.flags,
		Check:   c.check,
		Route:   framework.ToAny,
	}
}

func (c *putCommand) flags(f *pflag.FlagSet) {
	f.Var((*ttlValue)(&c.ttl), "ttl", "delete the key after this `TIME`: 60, 30m, 7d")
	f.BoolVar(&c.keepTTL, "keep-ttl", false, "keep the TTL; fail if the key does not exist")
	f.Func("if-revision", "fail unless the key was last written at revision `N`", c.setIfRevision)
	f.BoolVar(&c.ifAbsent, "if-absent", false, "fail if the key exists")
	c.idempotencyKey.Register(f)
}

func (c *putCommand) setIfRevision(text string) (err error) {
	c.ifRevision, err = kv.ParseRevision(text)
	if err != nil || c.ifRevision == 0 {
		return errors.New("use the revision from get -o json, or --if-absent for a new key")
	}
	return nil
}

func (c *putCommand) check(line framework.CommandLine) (err error) {
	if c.ifAbsent && (c.ifRevision != 0 || c.keepTTL) {
		return errors.New("--if-absent requires a new key, but --if-revision and --keep-ttl an existing one")
	}
	if c.keepTTL && c.ttl != 0 {
		return errors.New("--ttl and --keep-ttl are mutually exclusive")
	}

	c.hasValue = len(line.Operands) > 1
	if c.hasValue {
		c.value = line.Operands[1]
	}
	c.key, _, err = keyfile.ParsePair(line.Operand(), c.value)
	return err
}

func (c *putCommand) Run(ctx context.Context, s framework.Session) error {
	value, err := c.readValue(ctx, s)
	if err != nil {
		return err
	}

	conditions, unmet := c.condition()
	return writeKey(ctx, s, keyWrite{
		mapName:        c.mapName,
		op:             kv.Op{Kind: kv.OpPut, Key: c.key, Value: value, TTL: c.ttl, KeepLease: c.keepTTL},
		verb:           "set",
		idempotencyKey: c.idempotencyKey,
		conditions:     conditions,
		unmet:          unmet,
	})
}

// readValue returns the second operand, or standard input if that is "-" or missing. A missing operand requires
// input, so that "put KEY $UNSET" erases nothing.
func (c *putCommand) readValue(ctx context.Context, s framework.Session) (string, error) {
	if c.hasValue && c.value != "-" {
		return c.value, nil
	}
	if f, ok := s.Stdin.(*os.File); ok && !c.hasValue && term.IsTerminal(int(f.Fd())) {
		return "", errNoValue
	}

	value, err := framework.ReadInput(ctx, s.Stdin, kv.MaxValue+1)
	switch {
	case err != nil:
		return "", fmt.Errorf("read standard input: %w", err)
	case len(value) > kv.MaxValue:
		return "", problem.Errorf(problem.TooLarge, "the value is too large: the limit is %d bytes (1.5 MiB)", kv.MaxValue)
	case len(value) == 0 && !c.hasValue:
		return "", errNoValue
	}
	return string(value), nil
}

// condition returns the conditions of --if-absent and --if-revision, and the error to report if they are not met.
func (c *putCommand) condition() (conditions []kv.Cond, unmet error) {
	switch key := c.key; {
	case c.ifAbsent:
		return []kv.Cond{kv.Absent(key)}, problem.Errorf(problem.PreconditionFailed, "key %s already exists", kv.Quote(key))
	case c.ifRevision != 0:
		return []kv.Cond{understudy.Unchanged(key, c.ifRevision)}, problem.Errorf(problem.PreconditionFailed,
			"key %s is not at revision %s: read it again with get -o json", kv.Quote(key), c.ifRevision)
	}
	return nil, nil
}
