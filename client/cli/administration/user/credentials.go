package user

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/transport/wire"
)

// credentialFlags selects the form of a user's new credential. The default is a password on standard output.
type credentialFlags struct {
	loginFile string // "-" means standard output
	certDir   string
}

func (c *credentialFlags) register(f *pflag.FlagSet) {
	f.StringVar(&c.loginFile, "write-login", "", "write addresses and credentials to `FILE` or -")
	f.StringVar(&c.certDir, "cert", "", "issue an etcd client certificate in `DIR`")
}

func (c *credentialFlags) check(line framework.CommandLine) error {
	switch {
	case line.Changed["write-login"] && c.loginFile == "":
		return framework.ErrNoLoginFileName
	case line.Changed["write-login"] && c.certDir != "":
		return errors.New("--write-login and --cert are mutually exclusive: a login file uses a password")
	case c.loginFile == "-" && line.JSON:
		return errors.New("--write-login - and -o json are mutually exclusive: both use standard output")
	}
	return nil
}

// printsSecret reports whether standard output receives a login file or a password. isGenerated tells whether the
// monitors generate a password.
func (c *credentialFlags) printsSecret(isGenerated bool) bool {
	return c.loginFile == "-" || (isGenerated && c.loginFile == "" && c.certDir == "")
}

// userChange is an admin request that adds a user, removes one, or changes its credentials.
type userChange struct {
	user         string
	method, path string
	outcome      string               // reported after the user's name
	body         func(wire.Login) any // builds the request from the new credential; may be nil
	credentials  credentialFlags

	// Only user add sets these.
	isAdd     bool
	createMap bool   // create mapName unless it exists
	mapName   string // the map that the login file selects
	password  string // the user's password, if the caller chose it
}

// storePassword completes the login file. generated is the password that the cluster returned, if any.
func (c userChange) storePassword(ctx context.Context, s framework.Session, file *loginWriter, generated string) error {
	err := file.finish(cmp.Or(generated, c.password))
	switch {
	case generated == "" || !errors.Is(err, errPasswordLost):
		return err
	case c.isAdd:
		return rollBackUser(ctx, s, c.user, err)
	}
	return fmt.Errorf("%s was changed, but %w: use understudy user rotate", c.user, err)
}

// changeUser sends the request and reports its outcome. Standard output gets only a new password or login, so that it
// can be redirected to a file.
func changeUser(ctx context.Context, s framework.Session, change userChange) error {
	file, err := prepareLoginFile(ctx, s, loginRequest{
		name:            change.credentials.loginFile,
		toStdout:        change.credentials.loginFile == "-",
		user:            change.user,
		mapName:         change.mapName,
		requiresNewUser: change.isAdd && change.password == "",
	})
	if err != nil {
		return err
	}
	defer file.close()

	login, undo, err := createCertificate(change.credentials.certDir, change.user)
	if err != nil {
		return err
	}

	// The map comes first, because a grant is bound to an existing map.
	isMapUnused := false
	if change.createMap {
		if isMapUnused, err = ensureMap(ctx, s, change.mapName); err != nil {
			undo()
			return err
		}
	}
	defer func() {
		if isMapUnused {
			rollBackMap(ctx, s, change.mapName)
		}
	}()

	var req any
	if change.body != nil {
		req = change.body(login)
	}
	changed, err := admin.Send[wire.UserResponse](ctx, s.Monitors, change.method, change.path, req)
	if err != nil {
		undo()
		return err
	}

	if file != nil {
		if err := change.storePassword(ctx, s, file, changed.Password); err != nil {
			return err
		}
		changed.Password = "" // only the file receives it
		defer describeLoginFile(s, file, !change.isAdd)
	}
	isMapUnused = false

	if s.JSON {
		return show.JSON(s.Stdout, changed)
	}

	text := changed.Name + " " + change.outcome
	if changed.Password != "" {
		text += "; its password is shown only once"
	}
	s.Notify(text)
	warnUnconfirmed(s, changed.Unconfirmed)

	if changed.Password != "" {
		_, err = fmt.Fprintln(s.Stdout, changed.Password)
	}
	return err
}
