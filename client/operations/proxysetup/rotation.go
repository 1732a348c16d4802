package proxysetup

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"io/fs"
	"strings"

	"understudy.example/client/operations/host"
	"understudy.example/client/proxy"
	"understudy.example/pkg/transport/secure"
)

// rotation changes the local password of an installed proxy. Its only state is the password file, whose last line is the
// latest password, so each step can be rerun.
type rotation struct {
	*session
	address   string   // of the first socket
	passwords []string // before any change
}

// NewPasswords holds the passwords that [RotatePassword] adds. If both are empty, the local password becomes random.
type NewPasswords struct {
	Local   string // for REDIS_URL
	Compose string // the one that a Compose project sends to its relay
}

// RotatePassword adds passwords to an installed proxy, and returns once the proxy accepts them. redisURL is empty if
// only the Compose password changes. During a rotation of the local password, it adds no other, and returns the pending
// URL. A failure changes nothing.
func RotatePassword(
	ctx context.Context, m host.Machine, name string, n NewPasswords, out io.Writer,
) (redisURL string, err error) {
	err = changeProxy(ctx, m, name, out, func(p *session) error {
		if n.Compose != "" {
			if err := p.addRelayPassword(ctx, n.Compose); err != nil || n.Local == "" {
				return err
			}
		}

		r, err := p.newRotation(ctx)
		if err != nil {
			return err
		}
		if redisURL, err = r.begin(ctx, n.Local); err != nil {
			return err
		}
		if n.Compose == "" && p.hasRelayPassword() {
			p.Printf("the Compose project's password is unchanged: to change it too, rerun with --compose-password-file FILE")
		}
		return nil
	})
	return redisURL, err
}

// FinishRotation revokes all local and Compose passwords of an installed proxy but the latest of each. A failure
// changes nothing.
func FinishRotation(ctx context.Context, m host.Machine, name string, out io.Writer) error {
	return changeProxy(ctx, m, name, out, func(p *session) error {
		r, err := p.newRotation(ctx)
		if errors.Is(err, errNoLocalPassword) && p.hasRelayPassword() {
			return p.revokeEarlierRelayPasswords(ctx)
		}
		if err != nil {
			return err
		}
		return r.finish(ctx)
	})
}

// changeProxy opens an installed proxy and runs step, whose changes it rolls back if that fails.
func changeProxy(ctx context.Context, m host.Machine, name string, out io.Writer, step func(*session) error) error {
	p, err := openProxy(m, name, out)
	if err != nil {
		return err
	}
	defer p.close()

	if err = step(p); err != nil && p.changes.HasChangedFiles() {
		return p.changes.Undo(ctx, err)
	}
	return err
}

var errNoLocalPassword = host.Reject("this proxy has no local password, because of --no-password or a Unix socket")

func (p *session) newRotation(ctx context.Context) (rotation, error) {
	addresses, err := p.service().Addresses(ctx)
	if err != nil {
		return rotation{}, err
	}
	if !p.usesPassword(addresses[0]) {
		return rotation{}, errNoLocalPassword
	}

	text, err := host.ReadOptional(p.machine.Root(), p.passwordFile())
	if err != nil {
		return rotation{}, err
	}
	if p.installed == nil || text == "" {
		return rotation{}, host.Reject("proxy %s lacks its login or its local password: install it again", p.Name)
	}
	passwords, err := proxy.ParsePasswords(p.passwordFile(), text)
	return rotation{session: p, address: addresses[0], passwords: passwords}, err
}

func (r rotation) latest() string { return r.passwords[len(r.passwords)-1] }

func (r rotation) begin(ctx context.Context, supplied string) (redisURL string, err error) {
	isPending := len(r.passwords) > 1
	switch {
	case isPending && supplied != "" && supplied != r.latest():
		return "", host.Reject("a rotation to another password is in progress: omit --local-password-file to print its URL, "+
			"and complete it with understudy proxy --rotate %s --finish", r.Name)
	case isPending:
		r.Password = r.latest()
		r.Printf("a rotation is in progress, so no password was added. "+finishAdvice+
			". To replace this password too, then rotate again", r.Name)
	case supplied == r.latest():
		r.Password = supplied
		r.Printf("the proxy already has only this password")
	default:
		r.Password = cmp.Or(supplied, rand.Text())
	}
	if err := r.addPassword(ctx, r.address); err != nil {
		return "", err
	}

	// The installer prefers the login's password, and a proxy that has lost its state starts with it.
	if login := *r.installed; login.Proxy.Password != "" {
		login.Proxy.Password = r.Password
		if _, err := r.update(r.instance.ConfigFile("login"), string(login.Text()), 0o640); err != nil {
			return "", err
		}
	}
	redisURL = r.urlWithPassword(r.address, r.Password)
	if err := r.saveURL(redisURL); err != nil {
		return "", err
	}

	switch {
	case r.installed.User != r.machineUser():
		r.Printf("warning: installing the login file again would bring its password back. " +
			"To change it for all hosts, run understudy proxy --rotate --login FILE")
	case supplied == "" && !isPending:
		r.Printf("only this machine has the new password. If you need the same URL everywhere, " +
			"pass that password to the other machines with --local-password-file FILE")
	}
	return redisURL, nil
}

func (r rotation) finish(ctx context.Context) error {
	// After an interrupted rotation, the application cannot have the latest password yet.
	saved, err := host.ReadOptional(r.machine.Root(), r.instance.ConfigFile("redis.env"))
	if err != nil {
		return err
	}
	if len(r.passwords) > 1 && !strings.Contains(saved, r.urlWithPassword(r.address, r.latest())) {
		return host.Reject("%s lacks the latest password, so the application would lose its access: "+
			"run understudy proxy --rotate %s first", r.instance.ConfigFile("redis.env"), r.Name)
	}

	if _, err := r.update(r.passwordFile(), r.latest()+"\n", 0o600); err != nil {
		return err
	}
	for _, password := range r.passwords {
		if err := r.awaitPassword(ctx, r.address, password, password == r.latest()); err != nil {
			return err
		}
	}
	if err := r.revokeEarlierRelayPasswords(ctx); err != nil {
		return err
	}

	r.Printf("proxy %s now has only the latest password. Open connections stay logged in: "+
		"after a leak, run systemctl restart %s", r.Name, r.instance.Service())
	return nil
}

// RotateLoginFile replaces the local password in a login file, which was read from name and is described by info. An empty
// password means a random one.
func RotateLoginFile(name string, login secure.LoginFile, info fs.FileInfo, password string) error {
	if login.Proxy.Password == "" {
		return host.Reject("%s has no local password: add one on a cluster machine with understudy user refresh-login FILE", name)
	}
	login.Proxy.Password = cmp.Or(password, rand.Text())

	// The owner comes from info, because an account that replaced the file in the meantime must not receive the login.
	return host.ReplaceFileLike(name, login.Text(), 0o600, info)
}
