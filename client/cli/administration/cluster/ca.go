package cluster

import (
	"context"
	"errors"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/transport/secure"
)

// caCommand implements cluster ca.
type caCommand struct{}

func (*caCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:         "ca",
		Short:       "Print the CA certificate of all monitors and nodes",
		UnusedFlags: "user password-file ca-file output",
		Route:       framework.NoLogin,
	}
}

// Run prints the CA certificate of each secret in the secret file.
func (*caCommand) Run(_ context.Context, s framework.Session) error {
	if err := s.LoadMachineSettings(s.Machine, s.Env, framework.NoLogin); err != nil {
		return err
	}
	if s.SecretFile == "" {
		return framework.UsageError("the cluster secret is required: add --secret-file FILE")
	}

	authorities, err := secure.ReadFile(s.SecretFile)
	for _, a := range authorities {
		_, writeErr := s.Stdout.Write(a.PEM())
		err = errors.Join(err, writeErr)
	}
	return err
}
