package user

import (
	"context"
	"fmt"

	"understudy.example/client/cli/framework"
)

// refreshLoginCommand implements user refresh-login.
type refreshLoginCommand struct {
	file string
}

func (c *refreshLoginCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "refresh-login FILE",
		Short: "Update the addresses and certificates in a login file",
		Long: `

The file keeps its user, passwords, port and map. The user is not changed. Run
it on a cluster machine, or with credentials that can read all maps.`,

		MinArgs:     1,
		Name:        &c.file,
		UnusedFlags: "output",
	}
}

// Run rewrites the addresses and certificates in a login file. It sends no request that changes the cluster.
func (c *refreshLoginCommand) Run(ctx context.Context, s framework.Session) error {
	old, _, err := framework.ReadLoginFile(c.file)
	if err != nil {
		return err
	}

	w, err := prepareLoginFile(ctx, s, loginRequest{name: c.file, user: old.User})
	if err != nil {
		return err
	}
	defer w.close()

	if w.existing == nil {
		return fmt.Errorf("%s was deleted during the refresh", w.name)
	}
	if err := w.overwrite(w.login.Text()); err != nil {
		return err
	}
	if err := w.publish(); err != nil {
		return err
	}
	describeLoginFile(s, w, false)
	return nil
}
