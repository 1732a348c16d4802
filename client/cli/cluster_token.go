package cli

import (
	"context"
	"fmt"

	"understudy.example/client/operations/setup"
)

// clusterTokenCommand implements cluster token.
type clusterTokenCommand struct{}

func (*clusterTokenCommand) spec() spec {
	return spec{
		use:   "token",
		short: "Print the join token",
		long: `

It contains the cluster secret and any witness's access key. Treat it like a password.`,

		maxArgs:      unlimitedArgs,
		check:        checkMachineCommand,
		route:        noLogin,
		timeout:      setup.DefaultTimeout,
		printsSecret: true,
	}
}

func (*clusterTokenCommand) run(ctx context.Context, s session) error {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()

	token, err := setup.CurrentToken(ctx, s.Machine)
	if err != nil {
		return err
	}

	s.notify("the " + token.Warning())
	_, err = fmt.Fprintln(s.Stdout, token.Text())
	return err
}
