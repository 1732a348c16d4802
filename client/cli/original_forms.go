package cli

import (
	"errors"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// originalForms holds -update, -kill-primary and -get-state, whose spelling is fixed by the specification.
type originalForms struct {
	update, killPrimary, getState command
}

func (o originalForms) all() []command { return []command{o.update, o.killPrimary, o.getState} }

// addOriginalForms adds each of the [originalForms] as a flag of the root, and also as a hidden command, so that it has
// a help page.
func (i *invocation) addOriginalForms(root *cobra.Command, forms *originalForms) {
	f := root.Flags()
	for _, c := range i.buildAll(forms.all()) {
		c.Hidden = true
		root.AddCommand(c)
		f.AddFlagSet(c.Flags())
	}

	update := f.Bool("update", false, forms.update.spec().short)
	kill := f.Bool("kill-primary", false, forms.killPrimary.spec().short)
	stateTarget := f.String("get-state", "", forms.getState.spec().short)
	f.AddFlag(&pflag.Flag{Name: "get_state", Value: f.Lookup("get-state").Value, Hidden: true})
	_ = root.RegisterFlagCompletionFunc("get-state", // The flag exists.
		cobra.FixedCompletions([]string{"primary", "standby"}, cobra.ShellCompDirectiveNoFileComp))
	showVersion := f.Bool("version", false, "print the version and the source revision")

	selectForm := func(cmd command, operands []string) error {
		// All three have --map, but the root's flag is bound to only the first.
		*cmd.spec().mapName = f.Lookup("map").Value.String()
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
			return selectForm(forms.update, operands)
		case slices.ContainsFunc([]string{"file", "format", "quiet", "idempotency-key"}, f.Changed):
			return errors.New("--file, --format, --quiet and --idempotency-key require -update: use -update -file FILE")
		case *kill:
			return selectForm(forms.killPrimary, nil)
		case getState:
			return selectForm(forms.getState, []string{*stateTarget})
		}
		return helpOrMissingCommand(c, nil)
	}
}
