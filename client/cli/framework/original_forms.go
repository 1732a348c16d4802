package framework

import (
	"errors"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// OriginalForms holds -update, -kill-primary and -get-state, whose spelling is fixed by the specification.
type OriginalForms struct {
	Update, KillPrimary, GetState Command
}

// All returns the three commands in the order of the root's help.
func (o OriginalForms) All() []Command { return []Command{o.Update, o.KillPrimary, o.GetState} }

// addOriginalForms adds each of the [OriginalForms] as a flag of the root, and also as a hidden command, so that it has
// a help page.
func (i *Invocation) addOriginalForms(root *cobra.Command, forms *OriginalForms) {
	f := root.Flags()
	for _, c := range i.buildAll(forms.All()) {
		c.Hidden = true
		root.AddCommand(c)
		f.AddFlagSet(c.Flags())
	}

	update := f.Bool("update", false, forms.Update.Spec().Short)
	kill := f.Bool("kill-primary", false, forms.KillPrimary.Spec().Short)
	stateTarget := f.String("get-state", "", forms.GetState.Spec().Short)
	f.AddFlag(&pflag.Flag{Name: "get_state", Value: f.Lookup("get-state").Value, Hidden: true})
	_ = root.RegisterFlagCompletionFunc("get-state", // The flag exists.
		cobra.FixedCompletions([]string{"primary", "standby"}, cobra.ShellCompDirectiveNoFileComp))
	showVersion := f.Bool("version", false, "print the version and the source revision")

	selectForm := func(cmd Command, operands []string) error {
		// All three have --map, but the root's flag is bound to only the first.
		*cmd.Spec().MapName = f.Lookup("map").Value.String()
		return i.selectCommand(cmd, root, operands)
	}

	root.Args = func(c *cobra.Command, operands []string) error {
		if *update {
			return nil // The command's own check has a better error.
		}
		return rejectUnknown(c, operands)
	}
	root.RunE = func(c *cobra.Command, operands []string) error {
		getState := f.Changed("get-state") || f.Changed("get_state")
		switch {
		case *showVersion:
			return printVersion(c, nil)
		case *update && *kill, (*update || *kill) && getState, f.Changed("get-state") && f.Changed("get_state"):
			return errors.New("use only one of -update, -kill-primary and -get-state")
		case *update:
			return selectForm(forms.Update, operands)
		case slices.ContainsFunc([]string{"file", "format", "quiet", "idempotency-key"}, f.Changed):
			return errors.New("--file, --format, --quiet and --idempotency-key require -update: use -update -file FILE")
		case *kill:
			return selectForm(forms.KillPrimary, nil)
		case getState:
			return selectForm(forms.GetState, []string{*stateTarget})
		}
		return helpOrMissingCommand(c, nil)
	}
}
