package cli

import (
	"context"
	"fmt"

	"understudy.example/pkg/transport/secure"
)

// clusterNewSecretCommand implements cluster new-secret.
type clusterNewSecretCommand struct{}

func (*clusterNewSecretCommand) spec() spec {
	return spec{
		use:          "new-secret",
		short:        "Generate a cluster secret for --secret-file",
		unusedFlags:  connectionFlags + " output",
		route:        noLogin,
		printsSecret: true,
	}
}

// run prints a new secret for a secret file.
func (*clusterNewSecretCommand) run(_ context.Context, s session) error {
	_, err := fmt.Fprintln(s.Stdout, secure.GenerateSecret())
	return err
}
