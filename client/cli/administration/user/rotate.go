package user

import (
	"context"
	"errors"
	"net/http"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/proxysetup"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/proxyunit"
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
	if err := checkNotProxyUser(ctx, s, c.user); err != nil {
		return err
	}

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

// checkNotProxyUser rejects a user that proxy --install has created. Its proxy would never receive the new password, so
// --finish would stop the application. The name alone proves nothing, because an operator may give it to any user.
func checkNotProxyUser(ctx context.Context, s framework.Session, user string) error {
	if !strings.Contains(user, ".") {
		return nil
	}
	reject := func(proxy, machine string) error {
		return problem.Errorf(problem.Forbidden, "the installed proxy %[1]s on %[2]s uses user %[3]s, and would lose its access. "+
			"To change the password in REDIS_URL, run understudy proxy --rotate %[1]s there. To replace its login, "+
			"run understudy user remove %[3]s, and then understudy proxy --install %[1]s there", proxy, machine, user)
	}

	// The status lacks the proxies that no node watches.
	if s.Machine != nil {
		if name := proxysetup.NameOfUser(s.Machine, user); name != "" {
			return reject(name, "this machine")
		}
	}

	status, err := s.Monitors.Cluster(ctx)
	if err != nil {
		return err
	}
	for _, node := range status.Nodes {
		for _, proxy := range node.Proxies {
			if proxyunit.User(proxy.Name, node.Name) == user && proxy.State != wire.ProxyMissing {
				return reject(proxy.Name, node.Name)
			}
		}
	}
	return nil
}
