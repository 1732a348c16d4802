package cluster

import (
	"context"
	"fmt"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/transport/secure"
)

// newSecretCommand implements cluster new-secret.
type newSecretCommand struct{}

func (*newSecretCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:          "new-secret",
		Short:        "Generate a cluster secret for --secret-file",
		UnusedFlags:  framework.ConnectionFlags + " output",
		Route:        framework.NoLogin,
		PrintsSecret: true,
	}
}

// Run prints a new secret for a secret file.
func (*newSecretCommand) Run(_ context.Context, s framework.Session) error {
	_, err := fmt.Fprintln(s.Stdout, secure.GenerateSecret())
	return err
}
