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

// parseArgs parses the command line. For -help it writes the usage to help and returns
// [flag.ErrHelp].
func parseArgs(args []string, env func(string) string, help io.Writer) (*invocation, error) {
	var in invocation
	var monitors, form string
	fs := flag.NewFlagSet("client", flag.ContinueOnError)
	fs.SetOutput(help)
	fs.Usage = func() { fmt.Fprint(help, usage) }
	for _, c := range commands {
		if c.operand == "" {
			fs.Bool(c.name, false, "")
		} else {
			fs.String(c.name, "", "`"+c.operand+"`")
		}
	}
	fs.String("get_state", "", "`primary|standby|NAME`") // another spelling of -get-state
	fs.StringVar(&in.mapName, "map", "", "`NAME`")
	fs.StringVar(&in.from, "from", "", "`NAME`")
	fs.BoolVar(&in.replace, "replace", false, "")
	fs.StringVar(&in.yes, "yes", "", "`NAME`")
	fs.StringVar(&in.file, "file", "", "`FILE`")
	fs.StringVar(&in.order.To, "to", "", "`NAME`")
	fs.BoolVar(&in.order.Force, "force", false, "")
	fs.StringVar(&in.order.Reason, "reason", "", "`TEXT`")
	fs.BoolVar(&in.order.PrimaryIsStopped, "primary-is-stopped", false, "")
	fs.DurationVar(&in.freeze, "for", defaultFreeze, "")
	fs.StringVar(&in.prefixText, "prefix", "", "`PREFIX`")
	fs.Uint64Var(&in.revision, "revision", 0, "`N`")
	fs.DurationVar(&in.ttl, "ttl", 0, "")
	fs.StringVar(&in.key, "idempotency-key", "", "`KEY`")
	fs.StringVar(&monitors, "monitor", "", "`host:port[,...]`")
	fs.StringVar(&in.secretFile, "secret-file", env(envSecretFile), "`FILE`")
	fs.StringVar(&in.user, "user", env(envUser), "`NAME`")
	fs.StringVar(&in.passwordIn, "password-file", env(envPassword), "`FILE`")
	fs.StringVar(&in.caFile, "ca-file", env(envCAFile), "`FILE`")
	fs.StringVar(&in.certTo, "cert", "", "`DIR`")
	fs.StringVar((*string)(&in.can), "can", "", "`read|write|admin`")
	fs.DurationVar(&in.timeout, "timeout", defaultTimeout, "")
	fs.StringVar(&form, "o", "", "`json|table`")
	fs.BoolVar(&in.noWait, "no-wait", false, "")
	fs.DurationVar(&in.hold, "hold", 0, "")
	args, in.program = splitProgram(fs, asFlags(fs, args))
	if err := flags.Parse(fs, args, ""); err != nil {
		return nil, err
	}
	if err := in.chooseCommand(fs); err != nil {
		return nil, err
	}
	if err := in.checkCommand(fs); err != nil {
		return nil, err
	}
	in.order.Map = in.mapName
	if err := in.chooseForm(form); err != nil {
		return nil, err
	}
	if in.timeout <= 0 {
		return nil, fmt.Errorf("-timeout %s is not positive: use a duration such as 5s", in.timeout)
	}
	var err error
	if in.monitors, err = monitorList(monitors, env(envMonitor)); err == nil {
		err = in.checkLogin()
	}
	return &in, err
}

var prefixFlag = regexp.MustCompile(`^--?prefix(=|$)`)

// asFlags returns the command line as package flag needs it. The first word that is neither a flag nor
// its value gets a dash, unless an action came before: "status" becomes "-status". And -delete gets an
// empty value if -prefix stands for its key.
func asFlags(fs *flag.FlagSet, args []string) []string {
	args = slices.Clone(args)
	acts, prefixed := false, slices.ContainsFunc(args, prefixFlag.MatchString)
	for i := 0; i < len(args) && args[i] != "--"; i++ {
		name, _, valued := strings.Cut(strings.TrimLeft(args[i], "-"), "=")
		f := fs.Lookup(name)
		isCommand := commandNamed(name) != nil
		if !strings.HasPrefix(args[i], "-") {
			// An unknown word gets its dash, too: the error then names the nearest flags.
			if acts || name == "" || (f != nil && !isCommand) {
				break
			}
			args[i] = "-" + args[i]
		}
		acts = acts || isCommand
		switch {
		case f == nil || valued || isSwitch(f):
		case name == "delete" && prefixed && (i+1 == len(args) || strings.HasPrefix(args[i+1], "-")):
			args[i] += "="
		default:
			i++ // its value
		}
	}
	return args
}

func isSwitch(f *flag.Flag) bool {
	s, ok := f.Value.(interface{ IsBoolFlag() bool })
	return ok && s.IsBoolFlag()
}

// splitProgram takes the program of -lock and -on-role from the arguments. Without "--" before it there is
// none: its flags could be taken for those of the client.
func splitProgram(fs *flag.FlagSet, args []string) (own, rest []string) {
	runs := false
	for i := 0; i < len(args); i++ {
		name, _, valued := strings.Cut(strings.TrimLeft(args[i], "-"), "=")
		c := commandNamed(name)
		takesProgram := c != nil && c.runsProgram
		switch f := fs.Lookup(name); {
		case runs && args[i] == "--":
			return args[:i], args[i+1:]
		case runs && !strings.HasPrefix(args[i], "-"):
			return args[:i], nil
		case takesProgram && i+1 < len(args) && args[i+1] == "--": // the name was left out
		case f != nil && !valued && !isSwitch(f):
			i++
		}
		runs = runs || takesProgram
	}
	return args, nil
}

// chooseCommand finds the command among the given flags, and sets its operand and its defaults.
func (in *invocation) chooseCommand(fs *flag.FlagSet) error {
	var chosen []string
	given := map[string]bool{}
	fs.Visit(func(f *flag.Flag) {
		given[f.Name] = true
		c := commandNamed(f.Name)
		if c == nil || (c.operand == "" && f.Value.String() == "false") {
			return
		}
		chosen = append(chosen, c.name)
		in.command = c
		if c.operand != "" {
			in.operand = f.Value.String()
		}
	})
	switch {
	case len(chosen) == 0 && in.file != "":
		return errors.New("-file belongs to -update: write -update -file " + in.file)
	case len(chosen) == 0:
		return errors.New("an action is missing: for example -status; -help lists all")
	case len(chosen) > 1:
		return fmt.Errorf("-%s are several actions: use one at a time", strings.Join(chosen, " and -"))
	case in.command.name != "update" && in.file != "":
		return fmt.Errorf("-file belongs to -update, and the action is -%s", in.command.name)
	}
	in.byPrefix = given["prefix"]
	if !given["ttl"] {
		in.ttl = in.command.ttl
	}
	if !given["timeout"] {
		in.timeout = cmp.Or(in.command.timeout, defaultTimeout)
	}
	return nil
}

// checkCommand checks the command line against the row of its command.
func (in *invocation) checkCommand(fs *flag.FlagSet) error {
	c := in.command
	if c.check != nil {
		err := c.check(in)
		if _, ok := errors.AsType[missing](err); ok {
			return fmt.Errorf("-%s needs %w", c.name, err)
		}
		if err != nil {
			return fmt.Errorf("-%s: %w", c.name, err)
		}
	}
	if err := in.checkOptions(fs); err != nil {
		return err
	}
	if c.confirm != nil {
		return c.confirm(in)
	}
	return nil
}

// checkOptions refuses an option that the command does not take: it might have been meant to restrict
// the command. Then it checks the values of options, and parses the prefix.
func (in *invocation) checkOptions(fs *flag.FlagSet) (err error) {
	name := in.command.name
	fs.Visit(func(f *flag.Flag) {
		if f.Name == "map" && in.mapName == "" && name == "restore" {
			err = errors.New("-map is empty: name a map, or leave it out to restore the whole cluster")
		}
		if of := commandsWith(f.Name); of != nil && !slices.Contains(of, name) {
			err = fmt.Errorf("-%s belongs to -%s, and the action is -%s", f.Name, strings.Join(of, " and -"), name)
		}
	})
	if err != nil {
		return err
	}
	if err := protocol.CheckReason(in.order.Reason); err != nil {
		return fmt.Errorf("-reason: %w", err)
	}
	if in.freeze <= 0 {
		return fmt.Errorf("-for %s is not positive: use a duration such as 5s", in.freeze)
	}
	if in.prefixText != "" {
		in.prefix, err = kv.ParseKeyText(in.prefixText)
		if err != nil {
			return fmt.Errorf("-prefix: %w", err)
		}
	}
	return nil
}

func (in *invocation) chooseForm(form string) error {
	if !slices.Contains([]string{"", "json", "table"}, form) {
		return fmt.Errorf("-o %q is not known: use json or table", form)
	}
	in.json = form == "json"
	return nil
}

// monitorList parses host:port[,...]. The flag takes precedence over the environment.
func monitorList(fromFlag, fromEnv string) ([]string, error) {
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
		if _, bad := strconv.ParseUint(port, 10, 16); err != nil || bad != nil || host == "" || strings.Contains(host, "/") {
			return nil, fmt.Errorf("%s: %q is not of the form host:port, for example %s", origin, m, defaultMonitor)
		}
		if err := protocol.CheckAddress(m); err != nil {
			return nil, fmt.Errorf("%s: %w", origin, err)
		}
		monitors = append(monitors, m)
	}
	return monitors, nil
}

// checkLogin refuses flags of a login that contradict each other.
func (in *invocation) checkLogin() error {
	switch {
	case in.user == "" && (in.passwordIn != "" || in.caFile != ""):
		return errors.New("-password-file and -ca-file belong to -user: add the user's name")
	case in.user != "" && in.passwordIn == "":
		return errors.New("-user needs -password-file with what -add-user has printed")
	case in.user != "" && in.secretFile != "":
		return errors.New("-user and -secret-file are two ways to log in: use one")
	}
	return nil
}

// missing is the error of a check that names what the command line lacks. The user reads "-kill needs"
// and then its text.
type missing string

// Error implements error.
func (m missing) Error() string { return string(m) }

func needsNode(in *invocation) error { return needsName(in, "a node", "-status") }

func needsMonitor(in *invocation) error { return needsName(in, "a monitor", "-status") }

func needsUser(in *invocation) error { return needsName(in, "a user", "-users") }

func needsName(in *invocation, of, listedBy string) error {
	if in.operand == "" {
		return missing(fmt.Sprintf("the name of %s; %s lists them", of, listedBy))
	}
	return nil
}
