package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/flags"
)

// parseArgs parses and checks the command line. For -help it writes the text to help and returns [flag.ErrHelp].
func parseArgs(words []string, env func(string) string, help io.Writer) (*arguments, error) {
	args := new(arguments)
	fs := args.newFlagSet(env)
	fs.SetOutput(help)
	fs.Usage = func() { fmt.Fprint(help, shortHelp()) }
	words, args.command = splitCommand(fs, asFlags(fs, words))
	if topic, asked := helpTopic(fs, words); asked {
		return nil, printHelp(help, topic)
	}
	if err := flags.Parse(fs, words, ""); err != nil {
		return nil, withUsage(fs, err)
	}
	if err := args.chooseAction(fs); err != nil {
		return nil, err
	}
	if err := args.checkAction(fs); err != nil {
		return nil, err
	}
	args.order.Map = args.mapName
	if err := args.chooseFormat(); err != nil {
		return nil, err
	}
	if args.timeout <= 0 {
		return nil, fmt.Errorf("-timeout %s is not positive: use a duration such as 5s", args.timeout)
	}
	if err := args.chooseLoginFile(env); err != nil || args.loginFile != "" {
		return args, err
	}
	var err error
	args.monitors, err = parseMonitors(args.monitorsText, env(envMonitor))
	if err != nil {
		return args, err
	}
	return args, args.checkLogin()
}

// withUsage replaces the general advice for an unexpected argument, which suits a daemon, by the action's usage.
func withUsage(fs *flag.FlagSet, err error) error {
	mistake, isGeneral := strings.CutSuffix(err.Error(), "write every setting as -name value")
	fs.Visit(func(f *flag.Flag) {
		switch act := actionNamed(f.Name); {
		case act == nil || !isGeneral || errors.Is(err, errTokenArgument):
		case act.takesToken():
			err = errTokenArgument
		default:
			err = fmt.Errorf("%swrite %s, or see client help %s", mistake, pageOf(act.name).usage, act.name)
		}
	})
	return err
}

var prefixFlag = regexp.MustCompile(`^--?prefix(=|$)`)

// asFlags rewrites three short forms that package flag does not understand:
//
//   - The action needs no dash: "status" becomes "-status". This applies to the first word that is neither a flag nor
//     a flag's value, unless an action came before it.
//   - In "-delete -prefix P", -delete gets an empty value. Otherwise "-prefix" would be taken for its key.
//   - "-put K V" becomes "-put K=V".
func asFlags(fs *flag.FlagSet, words []string) []string {
	words = slices.Clone(words)
	seenAction := false
	hasPrefix := slices.ContainsFunc(words, prefixFlag.MatchString)
	for i := 0; i < len(words) && words[i] != "--"; i++ {
		name, _, hasValue := strings.Cut(strings.TrimLeft(words[i], "-"), "=")
		f := fs.Lookup(name)
		isAction := actionNamed(name) != nil
		if !strings.HasPrefix(words[i], "-") {
			// An unknown word gets a dash too, so that the error suggests similar flags.
			if seenAction || name == "" || (f != nil && !isAction) {
				break
			}
			words[i] = "-" + words[i]
		}
		seenAction = seenAction || isAction
		switch {
		case f == nil || hasValue || isBoolFlag(f):
		case name == "delete" && hasPrefix && (i+1 == len(words) || strings.HasPrefix(words[i+1], "-")):
			words[i] += "="
		case name == "put" && isKeyAndValue(words[i+1:]):
			words = slices.Replace(words, i+1, i+3, words[i+1]+"="+words[i+2])
			i++
		default:
			i++ // Skip the flag's value.
		}
	}
	return words
}

// looksLikeFlag matches -ttl, --ttl and --, but not -5 or -.
var looksLikeFlag = regexp.MustCompile(`^(--?[a-zA-Z]|--$)`)

// isKeyAndValue reports whether the words after -put begin with a key and its value. A first word with "=" is always
// KEY=VALUE. A flag is neither key nor value, so that a forgotten word or a misspelt option is never stored.
func isKeyAndValue(words []string) bool {
	return len(words) >= 2 && !strings.Contains(words[0], "=") &&
		!looksLikeFlag.MatchString(words[0]) && !looksLikeFlag.MatchString(words[1])
}

func isBoolFlag(f *flag.Flag) bool {
	s, ok := f.Value.(interface{ IsBoolFlag() bool })
	return ok && s.IsBoolFlag()
}

// splitCommand separates the client's words from the command of -lock and -on-role. A command counts only after "--",
// because its flags could otherwise be taken for those of the client.
func splitCommand(fs *flag.FlagSet, words []string) (clientWords, command []string) {
	expectCommand := false
	for i := 0; i < len(words); i++ {
		name, _, hasValue := strings.Cut(strings.TrimLeft(words[i], "-"), "=")
		act := actionNamed(name)
		takesCommand := act != nil && act.runsCommand
		switch f := fs.Lookup(name); {
		case expectCommand && words[i] == "--":
			return words[:i], words[i+1:]
		case expectCommand && !strings.HasPrefix(words[i], "-"):
			return words[:i], nil
		case takesCommand && i+1 < len(words) && words[i+1] == "--": // The operand is missing: "--" is no value.
		case f != nil && !hasValue && !isBoolFlag(f):
			i++
		}
		expectCommand = expectCommand || takesCommand
	}
	return words, nil
}

// chooseAction finds the one action among the given flags, and sets its operand and its defaults.
func (a *arguments) chooseAction(fs *flag.FlagSet) error {
	var chosen []string
	given := map[string]bool{}
	fs.Visit(func(f *flag.Flag) {
		act := actionNamed(f.Name)
		if act == nil {
			given[f.Name] = true
		}
		if act == nil || (act.operand == "" && f.Value.String() == "false") {
			return
		}
		chosen = append(chosen, act.name)
		a.action = act
		if act.operand != "" {
			a.operand = f.Value.String()
		}
	})
	switch {
	case len(chosen) == 0 && a.file != "":
		return errors.New("-file belongs to -update: write -update -file " + a.file)
	case len(chosen) == 0:
		return errors.New("an action is missing: for example -status; -help lists more")
	case len(chosen) > 1:
		return fmt.Errorf("-%s are several actions: use one at a time", strings.Join(chosen, " and -"))
	case a.action.name != "update" && a.file != "":
		return fmt.Errorf("-file belongs to -update, and the action is -%s", a.action.name)
	}
	a.given, a.hasPrefix = given, given["prefix"]
	if !given["ttl"] {
		a.ttl = a.action.ttl
	}
	if !given["timeout"] {
		a.timeout = cmp.Or(a.action.timeout, defaultTimeout)
	}
	return nil
}

// checkAction checks the command line against the row of its action.
func (a *arguments) checkAction(fs *flag.FlagSet) error {
	act := a.action
	if act.check != nil {
		err := act.check(a)
		if _, ok := errors.AsType[missingError](err); ok {
			return fmt.Errorf("-%s needs %w", act.name, err)
		}
		if err != nil {
			return fmt.Errorf("-%s: %w", act.name, err)
		}
	}
	if err := a.checkOptions(fs); err != nil {
		return err
	}
	if act.confirm != nil {
		return act.confirm(a)
	}
	return nil
}

// checkOptions refuses an option that the action does not take. To ignore it would be dangerous, because the user may
// have meant it to restrict the action. Then it checks the values of options, and parses the prefix.
func (a *arguments) checkOptions(fs *flag.FlagSet) (err error) {
	name := a.action.name
	fs.Visit(func(f *flag.Flag) {
		if f.Name == "map" && a.mapName == "" && name == "restore" {
			err = errors.New("-map is empty: name a map, or leave it out to restore the whole cluster")
		}
		if owners := actionsWithOption(f.Name); owners != nil && !slices.Contains(owners, name) {
			err = fmt.Errorf("-%s belongs to -%s, and the action is -%s", f.Name, strings.Join(owners, " and -"), name)
		}
	})
	if err != nil {
		return err
	}
	if err := protocol.CheckReason(a.order.Reason); err != nil {
		return fmt.Errorf("-reason: %w", err)
	}
	if a.freezeDuration <= 0 {
		return fmt.Errorf("-for %s is not positive: use a duration such as 5s", a.freezeDuration)
	}
	if a.prefixText != "" {
		a.prefix, err = kv.ParseKeyText(a.prefixText)
		if err != nil {
			return fmt.Errorf("-prefix: %w", err)
		}
	}
	return nil
}

func (a *arguments) chooseFormat() error {
	if !slices.Contains([]string{"", "json", "table"}, a.format) {
		return fmt.Errorf("-o %q is not known: use json or table", a.format)
	}
	a.json = a.format == "json"
	return nil
}

// parseMonitors parses host:port[,...]. The flag takes precedence over the environment.
func parseMonitors(fromFlag, fromEnv string) ([]string, error) {
	list, origin := defaultMonitor, "-monitor"
	switch {
	case fromFlag != "":
		list = fromFlag
	case fromEnv != "":
		list, origin = fromEnv, envMonitor
	}
	var monitors []string
	for m := range strings.SplitSeq(list, ",") {
		m = strings.TrimSpace(m)
		host, port, err := net.SplitHostPort(m)
		_, portErr := strconv.ParseUint(port, 10, 16)
		if err != nil || portErr != nil || host == "" || strings.Contains(host, "/") {
			return nil, fmt.Errorf("%s: %q is not of the form host:port, for example %s", origin, m, defaultMonitor)
		}
		if err := protocol.CheckAddress(m); err != nil {
			return nil, fmt.Errorf("%s: %w", origin, err)
		}
		monitors = append(monitors, m)
	}
	return monitors, nil
}

// checkLogin refuses credentials that are incomplete or contradict each other.
func (a *arguments) checkLogin() error {
	switch {
	case a.user == "" && (a.passwordFile != "" || a.caFile != ""):
		return errors.New("-password-file and -ca-file belong to -user: add the user's name")
	case a.user != "" && a.passwordFile == "":
		return errors.New("-user needs -password-file with what -add-user has printed")
	case a.user != "" && a.secretFile != "":
		return errors.New("-user and -secret-file are two ways to log in: use one")
	}
	return nil
}

// missingError is the error of a check that names what the command line lacks. Its text continues a sentence such as
// "-kill needs".
type missingError string

// Error implements error.
func (m missingError) Error() string { return string(m) }

func needsNode(args *arguments) error { return needsName(args, "a node", "-status") }

func needsMonitor(args *arguments) error { return needsName(args, "a monitor", "-status") }

func needsUser(args *arguments) error { return needsName(args, "a user", "-users") }

// needsName refuses an empty operand. kind is what it should name, and listedBy the action that lists such names.
func needsName(args *arguments, kind, listedBy string) error {
	if args.operand == "" {
		return missingError(fmt.Sprintf("the name of %s; %s lists them", kind, listedBy))
	}
	return nil
}
