package framework

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"understudy.example/pkg/sys/flags"
	"understudy.example/pkg/sys/version"
)

// rootHelp precedes the list of commands. %[1]s is the program's name.
const rootHelp = `Understudy is a key/value store with automatic primary/standby failover.

  %[1]s -update -file FILE          Set the keys in FILE, and print the map
  %[1]s -kill-primary               Kill the primary (needs --allow-kill)
  %[1]s -get-state primary|standby  Print that node's replica of the map
`

// RootHelpFooter follows the list of commands.
const RootHelpFooter = `
Run "%[1]s help COMMAND" for its flags and the global ones, such as
--monitor and -o json. Flags take one dash or two. For shell completion, see
"%[1]s help completion". --version prints the version.
The package installs the guides in /usr/share/understudy/docs; see its README.md.
Exit codes: 0 success, 1 failure, 2 usage, 3 unavailable, 4 rejected.
`

// NewRoot returns the cobra command for the program name. Executing it stores the chosen command and its flags in i.
func (i *Invocation) NewRoot(tree Tree, name string, env func(string) string) *cobra.Command {
	root := &cobra.Command{
		Use: name, Short: "Operate an Understudy cluster", Long: fmt.Sprintf(rootHelp, name),
		SilenceErrors: true, SilenceUsage: true, DisableAutoGenTag: true,
	}
	root.SetFlagErrorFunc(explainFlagError)
	i.Globals.register(root.PersistentFlags(), env)
	_ = root.RegisterFlagCompletionFunc("output", // The flag exists.
		cobra.FixedCompletions([]string{"json", "table", "wide"}, cobra.ShellCompDirectiveNoFileComp))

	// Cobra sorts commands by name, so the root's list is rendered here, in the order of declaration.
	var list strings.Builder
	for _, section := range tree.Sections {
		root.AddGroup(&cobra.Group{ID: section.Title, Title: section.Title})
		fmt.Fprintf(&list, "\n%s:\n", section.Title)

		entries := i.buildAll(section.Commands)
		for _, g := range section.Groups {
			entries = append(entries, i.buildGroup(g))
		}
		for _, c := range entries {
			c.GroupID = section.Title
			root.AddCommand(c)
			fmt.Fprintf(&list, "  %-11s %s\n", c.Name(), c.Short)
		}
	}

	root.AddCommand(&cobra.Command{
		Use: "version", Short: "Print the version and the source revision", Hidden: true,
		Args: cobra.NoArgs, RunE: printVersion,
	})
	if tree.OriginalForms != nil {
		i.addOriginalForms(root, tree.OriginalForms)
	}
	setHelp(root, root.Long+list.String()+fmt.Sprintf(RootHelpFooter, name))
	return root
}

func (i *Invocation) buildGroup(g Group) *cobra.Command {
	c := &cobra.Command{
		Use: g.Name, Short: g.Short, SuggestFor: strings.Fields(g.SuggestFor),
		Args: rejectUnknown, RunE: helpOrMissingCommand, DisableFlagsInUseLine: true,
	}
	c.AddCommand(i.buildAll(g.Commands)...)
	return c
}

func (i *Invocation) buildAll(commands []Command) (built []*cobra.Command) {
	for _, cmd := range commands {
		built = append(built, i.build(cmd))
	}
	return built
}

// build returns the cobra command for cmd. Executing it only fills in i; [Process.Run] runs the command.
func (i *Invocation) build(cmd Command) *cobra.Command {
	spec := cmd.Spec()
	c := &cobra.Command{
		Use:                   spec.Use,
		Short:                 spec.Short,
		Long:                  spec.Short + "." + spec.Long,
		Example:               strings.TrimPrefix(spec.Example, "\n"),
		Aliases:               strings.Fields(spec.Aliases),
		SuggestFor:            strings.Fields(spec.SuggestFor),
		DisableFlagsInUseLine: spec.RunsProgram,
		RunE:                  func(c *cobra.Command, operands []string) error { return i.selectCommand(cmd, c, operands) },
	}
	if !strings.Contains(spec.Use, "FILE") && !spec.RunsProgram {
		c.ValidArgsFunction = cobra.NoFileCompletions
	}

	if spec.MapName != nil {
		c.Flags().StringVar(spec.MapName, "map", "", "use map `NAME`, not the login's or \"default\"")
	}
	if spec.Flags != nil {
		spec.Flags(c.Flags())
	}
	return c
}

// rejectOutputFlag rejects -o for version, help and completion, which have no [Spec] and print only text.
func rejectOutputFlag(cmd *cobra.Command, _ []string) error {
	if cmd.Flags().Changed("output") {
		return errors.New("--output has no effect on version, help or completion: remove it")
	}
	return nil
}

func printVersion(cmd *cobra.Command, _ []string) error {
	if err := rejectOutputFlag(cmd, nil); err != nil {
		return err
	}

	_, err := fmt.Fprintln(cmd.OutOrStdout(), version.Text())
	return err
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
			flags.HideBoolValues(c.LocalFlags())
			flags.HideBoolValues(c.InheritedFlags())
			commandHelp(c, words)
		}
	})

	root.InitDefaultHelpCmd()
	help, _, _ := root.Find([]string{"help"}) // It was just added.
	help.PreRunE = rejectOutputFlag
	help.Args = func(_ *cobra.Command, topic []string) error {
		c, rest, _ := root.Find(topic) // Find fails only for a root without Args.
		return rejectUnknown(c, rest)
	}
}

// Walk calls fn for c and all its descendants.
func Walk(c *cobra.Command, fn func(*cobra.Command)) {
	fn(c)
	for _, sub := range c.Commands() {
		Walk(sub, fn)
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
	Walk(parent, func(c *cobra.Command) {
		c.SuggestionsMinimumDistance = min(2, len(words[0])/3)
		if slices.ContainsFunc(c.Commands(), isSynonym) {
			c.SuggestionsMinimumDistance = 0 // "set" means put, although it resembles "get".
		}
		for _, name := range c.SuggestionsFor(words[0]) {
			similar = append(similar, strconv.Quote(strings.TrimPrefix(c.CommandPath()+" "+name, c.Root().Name()+" ")))
		}
	})

	// Cobra overlooks hidden commands such as update, and swapped letters in short names.
	if closest := closestSubcommand(parent, words[0]); len(similar) == 0 && closest != "" {
		similar = append(similar, strconv.Quote(closest))
	}
	if len(similar) == 0 {
		return fmt.Errorf("unknown command %q (see %s -h)", words[0], parent.CommandPath())
	}
	return fmt.Errorf("unknown command %q; did you mean %s?", words[0], strings.Join(slices.Compact(similar), " or "))
}

// closestSubcommand returns the child of parent that word resembles most, such as "user add", or "".
func closestSubcommand(parent *cobra.Command, word string) string {
	var names []string
	for _, c := range parent.Commands() {
		names = append(names, c.Name())
	}

	name := flags.Closest(word, names...)
	if name != "" && parent.HasParent() {
		return parent.Name() + " " + name
	}
	return name
}

// helpOrMissingCommand runs a command that only has subcommands.
func helpOrMissingCommand(c *cobra.Command, _ []string) error {
	if c.Flags().NFlag() > 0 {
		return fmt.Errorf("missing command (see %s -h)", c.CommandPath())
	}
	return c.Help()
}
