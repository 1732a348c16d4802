package cli

import (
	"context"
	"errors"

	"understudy.example/pkg/transport/secure"
)

// clusterCACommand implements cluster ca.
type clusterCACommand struct{}

func (*clusterCACommand) spec() spec {
	return spec{
		use:         "ca",
		short:       "Print the CA certificate of all monitors and nodes",
		unusedFlags: "user password-file ca-file output",
		route:       noLogin,
	}
}

// run prints the CA certificate of each secret in the secret file.
func (*clusterCACommand) run(_ context.Context, s session) error {
	if err := s.loadMachineSettings(s.Machine, s.Env, noLogin); err != nil {
		return err
	}
	if s.secretFile == "" {
		return usageError("the cluster secret is required: add --secret-file FILE")
	}

	authorities, err := secure.ReadFile(s.secretFile)
	for _, a := range authorities {
		_, writeErr := s.Stdout.Write(a.PEM())
		err = errors.Join(err, writeErr)
	}
	return err
}
