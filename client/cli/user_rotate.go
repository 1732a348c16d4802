package cli

import (
	"context"
	"errors"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/pkg/transport/wire"
)

// userRotateCommand implements user rotate.
type userRotateCommand struct {
	user        string
	finish      bool
	credentials credentialFlags
}

func (c *userRotateCommand) spec() spec {
	return spec{
		use:          "rotate NAME",
		suggestFor:   "passwd",
		short:        "Issue a second password; --finish revokes the first",
		minArgs:      1,
		flags:        c.flags,
		check:        c.check,
		checkLast:    c.credentials.check,
		printsSecret: c.credentials.printsSecret(!c.finish),
	}
}

func (c *userRotateCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.finish, "finish", false, "revoke the older of the two passwords")
	c.credentials.register(f)
}

func (c *userRotateCommand) check(line commandLine) error {
	c.user = line.operand()

	switch {
	case c.user == "":
		return errEmptyName
	case c.finish && (line.changed["cert"] || line.changed["write-login"]):
		return errors.New("--finish issues no credentials, so it cannot be combined with --cert or --write-login")
	}
	return nil
}

func (c *userRotateCommand) run(ctx context.Context, s session) error {
	path := itemPath(wire.PathUsers, c.user) + wire.PathPassword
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
