package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"understudy.example/pkg/sys/version"
)

// rootHelp precedes the list of commands. %[1]s is the program's name.
const rootHelp = `Understudy is a key/value store with automatic primary/standby failover.

  %[1]s -update -file FILE          Set the keys in FILE, and print the map
  %[1]s -kill-primary               Kill the primary (needs --allow-kill)
  %[1]s -get-state primary|standby  Print that node's replica of the map
`

// rootHelpFooter follows the list of commands.
const rootHelpFooter = `
Run "%[1]s help COMMAND" for its flags and the global ones, such as
--monitor and -o json. Flags take one dash or two. For shell completion, see
"%[1]s help completion". --version prints the version.
Exit codes: 0 success, 1 failure, 2 usage, 3 unavailable, 4 rejected.
`

// newRoot returns the command tree of the program name. Executing it stores the chosen command and its flags in a.
func (a *arguments) newRoot(name string, env func(string) string) *cobra.Command {
	root := &cobra.Command{
		Use: name, Short: "Operate an Understudy cluster", Long: fmt.Sprintf(rootHelp, name),
		SilenceErrors: true, SilenceUsage: true, DisableAutoGenTag: true,
	}
	root.SetFlagErrorFunc(explainFlagError)
	a.globalFlags(root.PersistentFlags(), env)
	_ = root.RegisterFlagCompletionFunc("output", // The flag exists.
		cobra.FixedCompletions([]string{"json", "table", "wide"}, cobra.ShellCompDirectiveNoFileComp))

	// Cobra sorts commands by name, so the root's list is rendered here, in the order of declaration.
	var list strings.Builder
	section := func(title string, commands ...*cobra.Command) {
		root.AddGroup(&cobra.Group{ID: title, Title: title})
		fmt.Fprintf(&list, "\n%s:\n", title)
		for _, c := range commands {
			c.GroupID = title
			root.AddCommand(c)
			fmt.Fprintf(&list, "  %-11s %s\n", c.Name(), c.Short)
		}
	}

	group := func(name, short, suggestFor string, commands []command) *cobra.Command {
		c := &cobra.Command{
			Use: name, Short: short, SuggestFor: strings.Fields(suggestFor), Args: rejectUnknown,
			RunE: helpOrMissingCommand, DisableFlagsInUseLine: true,
		}
		c.AddCommand(a.buildAll(commands)...)
		return c
	}

	section("Keys", a.buildAll(a.keyCommands())...)
	section("Availability", a.buildAll(a.availabilityCommands())...)
	section("This machine (as root)", a.buildAll(a.machineCommands())...)
	section("Administration",
		group("backup", "Save, verify and restore backups", "snapshot", a.backupCommands()),
		group("cluster", "Show the token, ui, events or ca; finish-upgrade; recover", "", a.clusterCommands()),
		group("config", "List and set cluster settings, such as paused=true (no failover)",
			"settings pause resume", a.configCommands()),
		group("map", "List, create and delete maps", "", a.mapCommands()),
		group("monitor", "Add and remove monitors", "", a.monitorCommands()),
		group("node", "List, admit, remove, kill or freeze nodes; start or end maintenance", "member", a.nodeCommands()),
		group("user", "List, add and remove users; rotate their passwords", "auth", a.userCommands()),
	)

	root.AddCommand(&cobra.Command{
		Use: "version", Short: "Print the version and the source revision", Hidden: true,
		Args: cobra.NoArgs, RunE: printVersion,
	})
	a.addOriginalForms(root)
	setHelp(root, root.Long+list.String()+fmt.Sprintf(rootHelpFooter, name))
	return root
}

func printVersion(cmd *cobra.Command, _ []string) error {
	_, err := fmt.Fprintln(cmd.OutOrStdout(), version.Text())
	return err
}

func (a *arguments) buildAll(commands []command) (built []*cobra.Command) {
	for _, c := range commands {
		built = append(built, a.build(c))
	}
	return built
}

func (a *arguments) globalFlags(f *pflag.FlagSet, env func(string) string) {
	f.StringVar(&a.monitorFlag, "monitor", "", "monitor `HOST:PORT`[,...] [$"+envMonitor+"]")
	f.StringVar(&a.loginFile, "login", "", "login `FILE` from user add [$"+envLogin+"]")
	f.StringVarP(&a.format, "output", "o", "", "output `FORMAT`: json, table or, for status, wide")
	f.DurationVar(&a.timeout, "timeout", 0, "give up after this `TIME` (5s for most commands)")
	fromEnv := func(p *string, name, variable, usage string) {
		f.StringVar(p, name, "", usage+" [$"+variable+"]")
		*p = env(variable)
	}
	fromEnv(&a.secretFile, "secret-file", envSecretFile, "`FILE` with the cluster secret")
	fromEnv(&a.user, "user", envUser, "log in as user `NAME`")
	fromEnv(&a.passwordFile, "password-file", envPasswordFile, "`FILE` with the password")
	fromEnv(&a.caFile, "ca-file", envCAFile, "`FILE` with the CA certificate")
}

// addOriginalForms adds -update, -kill-primary and -get-state, whose spelling is fixed by the specification. Each is
// a flag of the root and also a hidden command, so that it has a help page.
func (a *arguments) addOriginalForms(root *cobra.Command) {
	commands, f := a.originalCommands(), root.Flags()
	for _, cmd := range a.buildAll(commands) {
		cmd.Hidden = true
		root.AddCommand(cmd)
		f.AddFlagSet(cmd.Flags())
	}
	update := f.Bool("update", false, commands[0].short)
	kill := f.Bool("kill-primary", false, commands[1].short)
	stateTarget := f.String("get-state", "", commands[2].short)
	f.AddFlag(&pflag.Flag{Name: "get_state", Value: f.Lookup("get-state").Value, Hidden: true})
	_ = root.RegisterFlagCompletionFunc("get-state", // The flag exists.
		cobra.FixedCompletions([]string{"primary", "standby"}, cobra.ShellCompDirectiveNoFileComp))
	showVersion := f.Bool("version", false, "print the version and the source revision")

	root.Args = func(cmd *cobra.Command, operands []string) error {
		if *update {
			return nil // checkUpdate has a better error.
		}
		return rejectUnknown(cmd, operands)
	}
	root.RunE = func(cmd *cobra.Command, operands []string) error {
		getState := f.Changed("get-state") || f.Changed("get_state")
		switch {
		case *showVersion:
			return printVersion(cmd, nil)
		case *update && *kill, (*update || *kill) && getState, f.Changed("get-state") && f.Changed("get_state"):
			return errors.New("use only one of -update, -kill-primary and -get-state")
		case *update:
			return a.selectCommand(commands[0], cmd, operands)
		case slices.ContainsFunc([]string{"file", "format", "quiet", "idempotency-key"}, f.Changed):
			return errors.New("--file, --format, --quiet and --idempotency-key require -update: use -update -file FILE")
		case *kill:
			return a.selectCommand(commands[1], cmd, nil)
		case getState:
			return a.selectCommand(commands[2], cmd, []string{*stateTarget})
		}
		return helpOrMissingCommand(cmd, nil)
	}
}

// setHelp replaces the root's help with text, and makes an unknown help topic a usage error. All other help is cobra's.
func setHelp(root *cobra.Command, text string) {
	commandHelp := root.HelpFunc()
	root.SetHelpFunc(func(c *cobra.Command, words []string) {
		for _, sub := range c.Commands() {
			if sub.Hidden && c.Flags().Changed(sub.Name()) { // as in "-update -h"
				c = sub
			}
		}
		if c == root {
			fmt.Fprint(c.OutOrStdout(), text)
		} else {
			commandHelp(c, words)
		}
	})
	root.InitDefaultHelpCmd()
	help, _, _ := root.Find([]string{"help"}) // It was just added.
	help.Args = func(_ *cobra.Command, topic []string) error {
		c, rest, _ := root.Find(topic) // Find fails only for a root without Args.
		return rejectUnknown(c, rest)
	}
}
