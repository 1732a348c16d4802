package user

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// addCommand implements user add.
type addCommand struct {
	grantFlags
	credentials     credentialFlags
	newPasswordFile string
	createMap       bool
}

func (c *addCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "add NAME",
		Short: "Add a user and print the password",
		Long: `

With --write-login or --cert, no password is printed. Applications pass the
login file to --login, or to the Go library. With --map, the file selects that
map for them. Without --map, the user has access to all maps.

An existing user is never changed. The command fails if its access differs, or
if --new-password-file has another password. Generate that file with:

  ` + passwordCommand("NAME"),
		Example: `
  understudy user add shop --can write --map shop --create-map --write-login shop.login`,

		MinArgs:      1,
		Flags:        c.flags,
		Check:        c.check,
		CheckLast:    c.credentials.check,
		PrintsSecret: c.credentials.printsSecret(c.newPasswordFile == ""),
	}
}

func (c *addCommand) flags(f *pflag.FlagSet) {
	f.StringVar(&c.mapName, "map", "", "grant it for the map `NAME` only")
	f.StringVar(&c.newPasswordFile, "new-password-file", "", "use the generated password in `FILE`")
	f.BoolVar(&c.createMap, "create-map", false, "create the map of --map unless it exists")
	c.registerPermission(f)
	c.credentials.register(f)
}

func (c *addCommand) check(line framework.CommandLine) error {
	switch {
	case c.createMap && !line.Changed["map"]:
		return errors.New("--create-map requires --map NAME")
	case line.Changed["new-password-file"] && c.newPasswordFile == "":
		return errors.New("--new-password-file requires a file name")
	case c.newPasswordFile != "" && c.credentials.certDir != "":
		return errors.New("--new-password-file and --cert are mutually exclusive")
	}
	return cmp.Or(c.checkUserAndMap(line), c.checkPermission())
}

func (c *addCommand) Run(ctx context.Context, s framework.Session) error {
	user := wire.UserRequest{Name: c.user, Permission: c.permission, Map: c.mapName}
	password, err := c.readNewPassword(ctx, s)
	if err != nil {
		return err
	}

	body := func(login wire.Login) any {
		req := wire.NewUser{UserRequest: user, Login: login}
		if password != "" {
			req.PasswordHash = access.HashPassword(password)
		}
		return req
	}
	return changeUser(ctx, s, userChange{
		user:        c.user,
		method:      http.MethodPost,
		path:        wire.PathUsers,
		outcome:     "now has " + user.Grant().String(),
		body:        body,
		credentials: c.credentials,
		createMap:   c.createMap,
		isAdd:       true,
		mapName:     c.mapName,
		password:    password,
	})
}

// readNewPassword returns the password in --new-password-file, or "" without that flag. Only the generated form is
// valid, because a bearer token must name its user, and the fast hash would not protect a guessable password.
func (c *addCommand) readNewPassword(ctx context.Context, s framework.Session) (string, error) {
	if c.newPasswordFile == "" {
		return "", nil
	}

	text, err := framework.ReadPasswordFile(ctx, s, c.newPasswordFile)
	if err != nil {
		return "", err
	}

	password := strings.TrimSpace(text)
	if !access.IsValidPassword(c.user, password) {
		return "", framework.UsageError(fmt.Sprintf("the new password must be %q followed by 32 random bytes in base64url: "+
			"generate one with %s", c.user+".", passwordCommand(c.user)))
	}
	return password, nil
}

// passwordCommand returns a shell command that prints a valid password for user.
func passwordCommand(user string) string {
	return `echo "` + user + `.$(openssl rand -base64 32 | tr +/ -_ | tr -d =)"`
}

// ensureMap creates a map unless it exists, and reports whether it did.
func ensureMap(ctx context.Context, s framework.Session, name string) (created bool, err error) {
	if _, err := s.Monitors.Map(ctx, name); problem.CodeOf(err) != problem.NoSuchMap {
		return false, err
	}

	_, err = admin.Send[wire.MapResponse](ctx, s.Monitors, http.MethodPost, wire.PathMaps, wire.MapRequest{Name: name})
	if err != nil {
		return false, err
	}
	s.Notify("created map " + name)
	return true, nil
}

// rollBackMap deletes a map that this command created, even after Ctrl-C. It keeps a map that has a user, because a request
// that failed may still have been applied, and a concurrent command may have succeeded.
func rollBackMap(ctx context.Context, s framework.Session, name string) {
	ctx = context.WithoutCancel(ctx) // Each request has a timeout.

	if err := deleteUnusedMap(ctx, s, name); err != nil {
		s.Notify(fmt.Sprintf("map %s was not rolled back, and a rerun will use it: %v", name, err))
		return
	}
	s.Notify("rolled back map " + name)
}

// deleteUnusedMap deletes a map, unless a user has a grant for it.
func deleteUnusedMap(ctx context.Context, s framework.Session, name string) error {
	users, err := s.Monitors.Users(ctx)
	if err != nil {
		return err
	}
	for _, user := range slices.Backward(users.Users) {
		if slices.ContainsFunc(user.Grants, func(g protocol.GrantStatus) bool { return g.Map == name && !g.Deleted }) {
			return fmt.Errorf("user %s has a grant for it", user.Name)
		}
	}

	path := framework.ItemPath(wire.PathMaps, name) + "?yes=" + name
	_, err = admin.Send[wire.MapResponse](ctx, s.Monitors, http.MethodDelete, path, nil)
	return err
}

// rollBackUser removes a user that this command created, but whose login it could not write. It returns the error to report.
func rollBackUser(ctx context.Context, s framework.Session, name string, cause error) error {
	ctx = context.WithoutCancel(ctx) // The request has a timeout.

	_, err := admin.Send[wire.UserResponse](ctx, s.Monitors, http.MethodDelete, framework.ItemPath(wire.PathUsers, name), nil)
	if err != nil {
		return fmt.Errorf("%w; the rollback failed (%w): run understudy user remove %s", cause, err, name)
	}
	return fmt.Errorf("%w; rolled back user %s", cause, name)
}
