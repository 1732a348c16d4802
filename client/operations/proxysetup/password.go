package proxysetup

import (
	"cmp"
	"context"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/safepath"
	"understudy.example/client/operations/host"
	"understudy.example/client/proxy"
	"understudy.example/pkg/sys/textfile"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/addrlist"
)

// finishAdvice is a format that takes the proxy's name.
const finishAdvice = "Once the application has the new URL, run understudy proxy --rotate %s --finish"

func (p *session) passwordFile() string {
	return cmp.Or(p.flag("local-password-file"), p.instance.StateDir()+"/local-password")
}

func (p *session) hasNoPassword() bool {
	isSet, _ := strconv.ParseBool(p.flag("no-password"))
	return isSet
}

// removePasswordOnUndo keeps a failed installation's password from overriding that of the next login file.
func (p *session) removePasswordOnUndo() {
	if !host.Exists(p.machine.Root(), p.passwordFile()) {
		p.changes.OnUndo(func() error { return host.RemoveFile(p.changes.Path(p.passwordFile())) })
	}
}

// usesPassword reports whether the service's URL, which has the given address, contains a password.
func (p *session) usesPassword(address string) bool {
	return !p.hasNoPassword() && !strings.HasPrefix(address, "/")
}

// planPassword chooses the password to add, if any, and verifies that the service can use it at address.
func (p *session) planPassword(address string) error {
	// A password file that the operator has named in proxy.env takes precedence over a login file.
	if p.Name == "" && p.usesPassword(address) && p.flag("local-password-file") == "" {
		p.Password = p.Login.Proxy.Password
	}
	if p.Password == "" {
		return nil
	}
	if !p.usesPassword(address) {
		return host.Reject("this service's URL has no password, because of --no-password or a Unix socket: omit --local-password-file")
	}

	// Configuration management may repeat the original command during a rotation. If that made the old password the latest,
	// --finish would revoke the one that the application now uses.
	text, err := host.ReadOptional(p.machine.Root(), p.passwordFile())
	if err != nil {
		return err
	}
	if passwords := strings.Fields(text); len(passwords) > 1 && slices.Contains(passwords[:len(passwords)-1], p.Password) {
		p.Printf("a rotation is replacing the given password, so the URL keeps the newer one")
		p.Password = passwords[len(passwords)-1]
		p.Login = new(*p.Login)
		p.Login.Proxy.Password = p.Password
	}

	_, _, err = p.passwordsWithNew()
	return err
}

// passwordsWithNew returns the text that the password file needs for its last password to be p.Password.
func (p *session) passwordsWithNew() (text string, changed bool, err error) {
	if text, err = host.ReadOptional(p.machine.Root(), p.passwordFile()); err != nil {
		return "", false, err
	}
	passwords := strings.Fields(text)
	if len(passwords) > 0 && passwords[len(passwords)-1] == p.Password {
		return text, false, nil
	}

	text = strings.TrimLeft(strings.TrimSpace(text)+"\n"+p.Password+"\n", "\n")
	_, err = proxy.ParsePasswords(p.passwordFile(), text)
	return text, true, err
}

// addPassword makes the proxy at address accept p.Password. The earlier ones remain valid, because the application is still
// using one of them.
func (p *session) addPassword(ctx context.Context, address string) error {
	if p.Password == "" {
		return nil
	}

	text, changed, err := p.passwordsWithNew()
	if err != nil {
		return err
	}
	if changed {
		if err := p.changes.WriteFile(p.passwordFile(), text, 0o600); err != nil {
			return err
		}
		p.Printf("added the password, and the previous one stays valid. "+finishAdvice, p.displayName())
	}
	return p.awaitPassword(ctx, address, p.Password, true)
}

// awaitPassword waits until the proxy at address has reloaded its passwords, and so accepts or rejects password as wanted.
func (p *session) awaitPassword(ctx context.Context, address, password string, wantAccepted bool) error {
	// A stopped proxy reads the file when it starts. Until then, any local user could hold its port and receive the password.
	if !p.changes.IsActive(ctx, p.instance.Socket()) {
		return ctx.Err()
	}

	ctx, cancel := context.WithTimeout(ctx, proxyTimeout)
	defer cancel()
	for {
		isAccepted, err := admin.ProxyAccepts(ctx, p.machine.Dial, address, password)
		if err == nil && isAccepted == wantAccepted {
			return nil
		}

		if wake.Sleep(ctx, proxy.ReloadInterval/2) != nil {
			return host.Unavailable("the proxy has not reloaded its passwords: see journalctl -u %s", p.instance.Service())
		}
	}
}

// redisURL returns the URL of the running service, and warns if other hosts may have another one.
func (p *session) redisURL(address string) (string, error) {
	if strings.HasPrefix(address, "/") {
		return "unix://" + address, nil
	}

	shared := p.Login.Proxy
	if p.Name != "" {
		shared.Port = DerivedPort(p.Name)
	}
	if port := addrlist.Port(address); len(p.Listen) == 0 && shared.Port != 0 && port != strconv.Itoa(int(shared.Port)) {
		p.Printf("this service keeps its port %s: to use that of a new service, add --listen localhost:%d", port, shared.Port)
	}
	if p.hasNoPassword() {
		return "redis://" + cmp.Or(p.flag("expose-as"), address), nil
	}

	file := p.passwordFile()
	text, err := safepath.ReadFile(p.changes.Path(file))
	if err == nil {
		text, err = textfile.Decode(text)
	}
	if err != nil {
		return "", fmt.Errorf("read the local password: %w", err)
	}
	passwords := strings.Fields(string(text))
	if len(passwords) == 0 {
		return "", fmt.Errorf("%s is empty: write the local password to it", file)
	}

	// During a rotation there are several. The login file's is the one that all hosts have in common.
	password := passwords[len(passwords)-1]
	if slices.Contains(passwords, shared.Password) {
		password = shared.Password
	}

	switch {
	case p.Name != "":
		if p.Password == "" && p.installed == nil {
			p.Printf("each machine's URL has its own password: for the same URL everywhere, add --local-password-file FILE")
		}
	case shared.Password == "":
		p.Printf("the login file has no local password, so each host has its own URL: " +
			"add one on a cluster machine with understudy user refresh-login FILE")
	case shared.Password != password:
		p.Printf("this service keeps the local password in %s: to use the login file's, add it there", file)
	}
	return p.urlWithPassword(address, password), nil
}

func (p *session) urlWithPassword(address, password string) string {
	// Unlike url.UserPassword, this also escapes the characters that a shell would interpret.
	return "redis://:" + url.QueryEscape(password) + "@" + cmp.Or(p.flag("expose-as"), address)
}
