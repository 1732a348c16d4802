package cli

import (
	"context"
	"fmt"

	"understudy.example/pkg/transport/secure"
)

// userRefreshLoginCommand implements user refresh-login.
type userRefreshLoginCommand struct {
	file string
}

func (c *userRefreshLoginCommand) spec() spec {
	return spec{
		use:   "refresh-login FILE",
		short: "Update the addresses and certificates in a login file",
		long: `

The file keeps its user, passwords, port and map. The user is not changed. Run
it on a cluster machine, or with credentials that can read all maps.`,

		minArgs:     1,
		name:        &c.file,
		unusedFlags: "output",
	}
}

// run rewrites the addresses and certificates in a login file. It sends no request that changes the cluster.
func (c *userRefreshLoginCommand) run(ctx context.Context, s session) error {
	old, err := secure.ReadLoginFile(c.file)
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
	if err := w.publish(w.temp.Name()); err != nil {
		return err
	}
	describeLoginFile(s, w, false)
	return w.syncDir()
}
