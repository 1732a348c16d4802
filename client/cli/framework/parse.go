package framework

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"understudy.example/pkg/sys/flags"
)

// Invocation is a parsed command line.
type Invocation struct {
	Command Command // nil for help, version and shell completion requests
	Spec    Spec
	Line    CommandLine
	Globals GlobalFlags
}

// Parse parses and validates the command line. For help, version and shell completion requests, it prints the output
// and returns an invocation with no command.
func (p Process) Parse(tree Tree) (*Invocation, error) {
	inv := new(Invocation)
	root := inv.NewRoot(tree, p.name(), p.Env)
	root.SetOut(p.Stdout)
	root.SetErr(p.Stderr)

	root.InitDefaultCompletionCmd() // must follow SetOut
	// Without RunE, cobra prints the help for an unknown shell, and reports success.
	completion, _, _ := root.Find([]string{"completion"})
	completion.Args = rejectUnknown
	completion.PersistentPreRunE = rejectOutputFlag
	completion.RunE = helpOrMissingCommand

	words := NormalizeDashes(root, p.Args)
	root.SetArgs(words)
	c, err := root.ExecuteC()
	if err != nil || inv.Command == nil {
		return inv, err
	}

	if err := checkRepeatedFlags(c, words); err != nil {
		return inv, err
	}
	if err := inv.Globals.checkLoginFlag(inv.Spec.Route); err != nil {
		return inv, err
	}
	if inv.Spec.CheckLast != nil {
		if err := inv.Spec.CheckLast(inv.Line); err != nil {
			return inv, err
		}
	}
	return inv, inv.Globals.resolveConnection(inv.Spec.Route, p.Env)
}

// selectCommand selects cmd, and validates its operands and flags. c is the cobra command that parsed them.
func (i *Invocation) selectCommand(cmd Command, c *cobra.Command, operands []string) error {
	spec := cmd.Spec()
	line, err := newCommandLine(spec, c, operands)
	if err != nil {
		return err
	}

	if spec.Name != nil {
		if line.Operand() == "" {
			return ErrEmptyName
		}
		*spec.Name = line.Operand()
	}
	for name := range strings.FieldsSeq(spec.UnusedFlags) {
		if line.Changed[name] {
			return fmt.Errorf("--%s has no effect on %s: remove it", name, c.CommandPath())
		}
	}

	if err := i.Globals.complete(spec, line); err != nil {
		return err
	}
	line.JSON = i.Globals.JSON

	if spec.Check != nil {
		if err := spec.Check(line); err != nil {
			return err
		}
	}

	i.Command = cmd
	i.Spec = cmd.Spec()
	i.Line = line
	return nil
}

var (
	// ErrEmptyName rejects an empty operand where a name is required.
	ErrEmptyName = errors.New("the name is empty")
	errNoCommand = errors.New("missing command: specify it last, after --")
)

// newCommandLine separates the operands from the program to run, and checks their number.
func newCommandLine(spec Spec, c *cobra.Command, operands []string) (CommandLine, error) {
	line := CommandLine{Operands: operands, Changed: map[string]bool{}}
	c.Flags().Visit(func(f *pflag.Flag) { line.Changed[f.Name] = true })

	if spec.RunsProgram {
		dash := c.ArgsLenAtDash()
		if dash < 0 || dash == len(operands) {
			return line, errNoCommand
		}
		line.Operands, line.Program = operands[:dash], operands[dash:]
	}

	switch n := len(line.Operands); {
	case n == 1 && c.Flags().Lookup("to") != nil:
		return line, fmt.Errorf("the node is given with --to: use %s --to %s", c.CommandPath(), line.Operand())
	case n < spec.MinArgs || n > max(spec.MinArgs, spec.MaxArgs):
		return line, fmt.Errorf("wrong number of operands; usage: %s", c.UseLine())
	}
	return line, nil
}

// Repeatable is the annotation of a flag that accumulates its values.
const Repeatable = "repeatable"

// checkRepeatedFlags rejects different values for one of cmd's own flags. pflag keeps only the last, so
// "user revoke --map a --map b" would leave the access to a. Global flags may repeat, to override a shell alias.
func checkRepeatedFlags(cmd *cobra.Command, words []string) error {
	own := cmd.LocalNonPersistentFlags()
	values := map[string]string{}

	return cmd.Flags().ParseAll(words, func(f *pflag.Flag, value string) error {
		if _, ok := f.Annotations[Repeatable]; ok || own.Lookup(f.Name) == nil {
			return nil
		}
		if previous, ok := values[f.Name]; ok && previous != value {
			return fmt.Errorf("--%s takes one value, but got %q and %q: remove one", f.Name, previous, value)
		}
		values[f.Name] = value
		return nil
	})
}

// flagWord must match words that begin with "-test.", which pflag would silently skip.
var flagWord = regexp.MustCompile(`^--?([a-zA-Z][^=]*)(=|$)`)

// NormalizeDashes makes one and two dashes equivalent, as they are in package flag, and removes the dash from a
// top-level command such as -status, unless a flag has the same name. It leaves flag values and everything after "--"
// unchanged. If a flag is boolean in only some commands, it must follow the command's name.
func NormalizeDashes(root *cobra.Command, words []string) []string {
	takesValue := map[string]bool{"o": true, "help": false}
	record := func(f *pflag.Flag) { takesValue[f.Name] = f.NoOptDefVal == "" }
	Walk(root, func(c *cobra.Command) { c.LocalFlags().VisitAll(record) })

	// Once a command is named, its own flags take precedence over those of the same name elsewhere.
	current := root
	descend := func(name string) {
		for _, c := range current.Commands() {
			if c.Name() == name || c.HasAlias(name) {
				current = c
				c.LocalFlags().VisitAll(record)
			}
		}
	}

	words = append([]string{}, words...) // cobra reads os.Args if the slice is nil
	end := len(words)
	if end > 0 && strings.HasPrefix(words[0], cobra.ShellCompRequestCmd) {
		end-- // the last word is still being typed
	}
	hasCommand := false
	for i := 0; i < end && words[i] != "--"; i++ {
		m := flagWord.FindStringSubmatch(words[i])
		if m == nil {
			hasCommand = true
			descend(words[i])
			continue
		}
		name, value := m[1], words[i][len(m[0])-len(m[2]):]
		needsValue, isFlag := takesValue[name]
		isCommand := slices.ContainsFunc(root.Commands(), func(c *cobra.Command) bool { return c.Name() == name })
		switch {
		case isCommand && !isFlag && !hasCommand && value == "":
			words[i], hasCommand = name, true
			descend(name)
		case len(name) == 1:
			words[i] = "-" + name + value
		default:
			words[i] = "--" + name + value
		}
		if needsValue && value == "" {
			i++
		}
	}
	return words
}

// explainFlagError adds a remedy to a pflag error.
func explainFlagError(c *cobra.Command, err error) error {
	unknown, isUnknown := errors.AsType[*pflag.NotExistError](err)
	switch {
	case isUnknown && unknown.GetSpecifiedName() == "token":
		return errTokenArgument
	case isUnknown && unknown.GetSpecifiedShortnames() != "" && !c.HasSubCommands():
		return fmt.Errorf("%w: write -- before an operand that begins with a dash, or see %s -h", err, c.CommandPath())
	case isUnknown && c.HasSubCommands() && c.Flags().NArg() > 0 && !c.Flags().Changed("update"):
		return rejectUnknown(c, c.Flags().Args()) // The flag probably belongs to the command that was meant.
	case isUnknown:
		if similar := suggestForFlag(c, unknown.GetSpecifiedName()); similar != "" {
			return fmt.Errorf("%w; did you mean %s?", err, similar)
		}
	}
	return fmt.Errorf("%w (see %s -h)", err, c.CommandPath())
}

// suggestForFlag returns the flag or subcommand of c that an unknown flag resembles, spelled as in the help, or "".
func suggestForFlag(c *cobra.Command, name string) string {
	flag := flags.Similar(c.Flags(), name)
	subcommand := closestSubcommand(c, name)

	switch {
	case flag == "update" || flag == "kill-primary" || flag == "get-state":
		return "-" + flag
	case flag != "":
		return "--" + flag
	case subcommand != "":
		return strconv.Quote(subcommand)
	}
	return ""
}
