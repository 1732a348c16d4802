package cluster

import (
	"context"
	"fmt"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/setup"
)

// tokenCommand implements cluster token.
type tokenCommand struct{}

func (*tokenCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "token",
		Short: "Print the join token",
		Long: `

It contains the cluster secret and any bucket's access key. Treat it like a password.`,

		MaxArgs:      framework.UnlimitedArgs,
		Check:        framework.CheckMachineCommand,
		Route:        framework.NoLogin,
		Timeout:      setup.DefaultTimeout,
		PrintsSecret: true,
	}
}

func (*tokenCommand) Run(ctx context.Context, s framework.Session) error {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()

	token, err := setup.CurrentToken(ctx, s.Machine)
	if err != nil {
		return err
	}

	s.Notify("the " + token.Warning())
	_, err = fmt.Fprintln(s.Stdout, token.Text())
	return err
}
