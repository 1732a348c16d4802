package user

import (
	"context"
	"errors"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/transport/wire"
)

// rotateCommand implements user rotate.
type rotateCommand struct {
	user        string
	finish      bool
	credentials credentialFlags
}

func (c *rotateCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:          "rotate NAME",
		SuggestFor:   "passwd",
		Short:        "Issue a second password; --finish revokes the first",
		MinArgs:      1,
		Flags:        c.flags,
		Check:        c.check,
		CheckLast:    c.credentials.check,
		PrintsSecret: c.credentials.printsSecret(!c.finish),
	}
}

func (c *rotateCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.finish, "finish", false, "revoke the older of the two passwords")
	c.credentials.register(f)
}

func (c *rotateCommand) check(line framework.CommandLine) error {
	c.user = line.Operand()

	switch {
	case c.user == "":
		return framework.ErrEmptyName
	case c.finish && (line.Changed["cert"] || line.Changed["write-login"]):
		return errors.New("--finish issues no credentials, so it cannot be combined with --cert or --write-login")
	}
	return nil
}

func (c *rotateCommand) Run(ctx context.Context, s framework.Session) error {
	path := framework.ItemPath(wire.PathUsers, c.user) + wire.PathPassword
	if c.finish {
		return changeUser(ctx, s, userChange{
			user:    c.user,
			method:  http.MethodDelete,
			path:    path,
			outcome: "now has only the newer credential",
		})
	}

	return changeUser(ctx, s, userChange{
		user:        c.user,
		method:      http.MethodPost,
		path:        path,
		outcome:     "now has a second credential",
		body:        func(login wire.Login) any { return login },
		credentials: c.credentials,
	})
}
