package cli

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/reach"
)

// parse parses and validates the command line. For help, version and shell completion requests, it prints the output
// and returns arguments with no command.
func (p Process) parse() (*arguments, error) {
	args := new(arguments)
	root := args.newRoot(p.name(), p.Env)
	root.SetOut(p.Stdout)
	root.SetErr(p.Stderr)
	root.InitDefaultCompletionCmd() // must follow SetOut
	// Without RunE, cobra prints the help for an unknown shell, and reports success.
	completion, _, _ := root.Find([]string{"completion"})
	completion.Args, completion.RunE = rejectUnknown, helpOrMissingCommand

	words := normalizeDashes(root, p.Args)
	root.SetArgs(words)
	cmd, err := root.ExecuteC()
	if err != nil || args.command == nil {
		return args, err
	}
	if err := checkRepeatedFlags(cmd, words); err != nil {
		return args, err
	}

	if err := args.chooseLoginFile(p.Env); err != nil || (args.loginFile != "" && args.monitorFlag == "") {
		return args, err
	}
	if err := args.parseMonitors(p.Env(envMonitor)); err != nil {
		return args, err
	}
	return args, args.checkLogin()
}

// repeatable is the annotation of a flag that accumulates its values.
const repeatable = "repeatable"

// checkRepeatedFlags rejects different values for one of cmd's own flags. pflag keeps only the last, so
// "user revoke --map a --map b" would leave the access to a. Global flags may repeat, to override a shell alias.
func checkRepeatedFlags(cmd *cobra.Command, words []string) error {
	own := cmd.LocalNonPersistentFlags()
	values := map[string]string{}

	return cmd.Flags().ParseAll(words, func(f *pflag.Flag, value string) error {
		if _, ok := f.Annotations[repeatable]; ok || own.Lookup(f.Name) == nil {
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

// normalizeDashes makes one and two dashes equivalent, as they are in package flag, and removes the dash from a
// top-level command such as -status, unless a flag has the same name. It leaves flag values and everything after "--"
// unchanged. If a flag is boolean in only some commands, it must follow the command's name.
func normalizeDashes(root *cobra.Command, words []string) []string {
	takesValue := map[string]bool{"o": true, "help": false}
	record := func(f *pflag.Flag) { takesValue[f.Name] = f.NoOptDefVal == "" }
	walk(root, func(c *cobra.Command) { c.LocalFlags().VisitAll(record) })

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
	}
	return fmt.Errorf("%w (see %s -h)", err, c.CommandPath())
}

// walk calls fn for c and all its descendants.
func walk(c *cobra.Command, fn func(*cobra.Command)) {
	fn(c)
	for _, sub := range c.Commands() {
		walk(sub, fn)
	}
}

// rejectUnknown is the operand validator of commands that only have subcommands. It suggests from the whole tree, so
// that "restore" leads to "backup restore".
func rejectUnknown(parent *cobra.Command, words []string) error {
	if len(words) == 0 {
		return nil
	}

	isSynonym := func(c *cobra.Command) bool { return slices.Contains(c.SuggestFor, words[0]) }
	var similar []string
	walk(parent, func(c *cobra.Command) {
		c.SuggestionsMinimumDistance = min(2, len(words[0])/3)
		if slices.ContainsFunc(c.Commands(), isSynonym) {
			c.SuggestionsMinimumDistance = 0 // "set" means put, although it resembles "get".
		}
		for _, name := range c.SuggestionsFor(words[0]) {
			similar = append(similar, strconv.Quote(strings.TrimPrefix(c.CommandPath()+" "+name, c.Root().Name()+" ")))
		}
	})
	if len(similar) == 0 {
		return fmt.Errorf("unknown command %q (see %s -h)", words[0], parent.CommandPath())
	}
	return fmt.Errorf("unknown command %q; did you mean %s?", words[0], strings.Join(slices.Compact(similar), " or "))
}

// helpOrMissingCommand runs a command that only has subcommands.
func helpOrMissingCommand(c *cobra.Command, _ []string) error {
	if c.Flags().NFlag() > 0 {
		return fmt.Errorf("missing command (see %s -h)", c.CommandPath())
	}
	return c.Help()
}

// build returns the cobra command for c. Executing it only fills in a; [Process.Run] runs the command.
func (a *arguments) build(c command) *cobra.Command {
	cmd := &cobra.Command{
		Use: c.use, Short: c.short, Long: c.short + "." + c.long, Example: strings.TrimPrefix(c.example, "\n"),
		Aliases: strings.Fields(c.aliases), SuggestFor: strings.Fields(c.suggestFor),
		RunE: func(cmd *cobra.Command, operands []string) error { return a.selectCommand(c, cmd, operands) },
	}
	if !strings.Contains(c.use, "FILE") && !c.runsProgram {
		cmd.ValidArgsFunction = cobra.NoFileCompletions
	}
	cmd.DisableFlagsInUseLine = c.runsProgram
	if c.flags != nil {
		c.flags(cmd.Flags())
	}
	return cmd
}

// selectCommand selects c, and validates its operands and flags.
func (a *arguments) selectCommand(c command, cmd *cobra.Command, operands []string) error {
	if c.runsProgram {
		dash := cmd.ArgsLenAtDash()
		if dash < 0 || dash == len(operands) {
			return errNoCommand
		}
		operands, a.program = operands[:dash], operands[dash:]
	}

	if len(operands) == 1 && cmd.Flags().Lookup("to") != nil {
		return fmt.Errorf("the node is given with --to: use %s --to %s", cmd.CommandPath(), operands[0])
	}
	if len(operands) < c.minArgs || len(operands) > max(c.minArgs, c.maxArgs) {
		return fmt.Errorf("wrong number of operands; usage: %s", cmd.UseLine())
	}

	a.command = &c
	a.operands = operands
	a.changedFlags = map[string]bool{}
	if len(operands) > 0 {
		a.operand = operands[0]
	}
	if c.minArgs > 0 && a.operand == "" && c.check == nil {
		return errors.New("the name is empty")
	}

	cmd.Flags().Visit(func(f *pflag.Flag) { a.changedFlags[f.Name] = true })
	for name := range strings.FieldsSeq(c.unusedFlags) {
		if a.changedFlags[name] {
			return fmt.Errorf("--%s has no effect on %s: remove it", name, cmd.CommandPath())
		}
	}

	if !a.changedFlags["timeout"] {
		a.timeout = cmp.Or(c.timeout, defaultTimeout)
	}
	if f := cmd.Flags().Lookup("map"); f != nil {
		_, a.usesLoginMap = f.Annotations[defaultsToLoginMap]
	}
	a.change.Map = a.mapName
	a.json = a.format == "json"

	switch {
	case a.timeout <= 0:
		return fmt.Errorf("--timeout %s is not positive: use a duration such as 5s", a.timeout)
	case a.format == "wide" && c.use != "status":
		return errors.New("only status has the output format wide: use json or table")
	case !slices.Contains([]string{"", "json", "table", "wide"}, a.format):
		return fmt.Errorf("unknown output format %q: use json or table", a.format)
	}
	if err := protocol.CheckReason(a.change.Reason); err != nil {
		return fmt.Errorf("--reason: %w", err)
	}

	if c.check == nil {
		return nil
	}
	return c.check(a)
}

// parseMonitors parses a list of addresses or URLs. The flag takes precedence over the environment.
func (a *arguments) parseMonitors(fromEnv string) (err error) {
	list, origin := defaultMonitor, "--monitor"
	switch {
	case a.monitorFlag != "":
		list = a.monitorFlag
	case fromEnv != "":
		list, origin = fromEnv, envMonitor
	}

	a.monitors, a.needsTLS, err = reach.ParseAddresses(strings.Split(list, ","))
	if err != nil {
		return fmt.Errorf("%s: %w", origin, err)
	}
	return nil
}

// checkLogin rejects incomplete or conflicting credentials.
func (a *arguments) checkLogin() error {
	switch {
	case a.user == "" && (a.passwordFile != "" || a.caFile != ""):
		return errors.New("--password-file and --ca-file require --user")
	case a.user != "" && a.passwordFile == "":
		return errors.New("--user requires --password-file with the password from understudy user add")
	case a.user != "" && a.secretFile != "":
		return errors.New("--user and --secret-file are mutually exclusive")
	}
	return nil
}
