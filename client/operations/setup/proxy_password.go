package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"

	"understudy.example/client/internal/safepath"
	"understudy.example/client/proxy"
	"understudy.example/pkg/sys/wake"
)

func (p *proxySession) passwordFile() string {
	return cmp.Or(p.flag("local-password-file"), proxyStateDir+p.instance+"/local-password")
}

func (p *proxySession) hasNoPassword() bool {
	isSet, _ := strconv.ParseBool(p.flag("no-password"))
	return isSet
}

// removePasswordOnUndo keeps a failed installation's password from overriding that of the next login file.
func (p *proxySession) removePasswordOnUndo() {
	if !exists(p.machine.Root(), p.passwordFile()) {
		p.changes.files = append(p.changes.files, func() error { return removeFile(p.changes.path(p.passwordFile())) })
	}
}

// checkPassword verifies that the service, whose URL has the given address, can use a supplied password.
func (p *proxySession) checkPassword(address string) error {
	if p.Password == "" {
		return nil
	}
	if p.hasNoPassword() || strings.HasPrefix(address, "/") {
		return reject("this service's URL has no password, because of --no-password or a Unix socket: omit --local-password-file")
	}

	text, err := readOptional(p.machine.Root(), p.passwordFile())
	if err != nil {
		return err
	}
	_, err = proxy.ParsePasswords(p.passwordFile(), text+passwordAddition(text, p.Password))
	return err
}

// passwordAddition returns what to append to a password file's text so that its last line is password.
func passwordAddition(text, password string) string {
	if strings.HasSuffix("\n"+text, "\n"+password+"\n") {
		return ""
	}
	return "\n" + password + "\n"
}

// addPassword makes the running proxy accept a supplied password. The earlier ones remain valid, because the application is
// still using one of them.
func (p *proxySession) addPassword(ctx context.Context) error {
	if p.Password == "" {
		return nil
	}

	file, err := safepath.OpenFile(p.changes.path(p.passwordFile()), os.O_RDWR|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	defer file.Close()

	text, err := safepath.ReadAll(file)
	if err != nil {
		return err
	}
	addition := passwordAddition(string(text), p.Password)
	if addition == "" {
		return nil
	}
	_, err = file.WriteString(addition)
	if err := errors.Join(err, file.Sync()); err != nil {
		return err
	}
	p.printf("added the password. The previous one stays valid: once the application has the new URL, "+
		"remove it from %s, as in docs/proxy.md#change-the-local-password", p.passwordFile())

	// The URL should work when it is printed. An interrupt only shortens the wait, because the password is already stored.
	_ = wake.Sleep(ctx, 3*proxy.ReloadInterval)
	return nil
}

// redisURL returns the URL of the running service, and warns if other hosts may have another one.
func (p *proxySession) redisURL(address string) (string, error) {
	if strings.HasPrefix(address, "/") {
		return "unix://" + address, nil
	}

	shared := p.Login.Proxy
	if p.Name != "" {
		shared.Port = DerivedPort(p.Name)
	}
	if port := addrPort(address); len(p.Listen) == 0 && shared.Port != 0 && port != strconv.Itoa(int(shared.Port)) {
		p.printf("this service keeps its port %s: to use that of a new service, add --listen localhost:%d", port, shared.Port)
	}
	address = cmp.Or(p.flag("expose-as"), address)
	if p.hasNoPassword() {
		return "redis://" + address, nil
	}

	file := p.passwordFile()
	text, err := safepath.ReadFile(p.changes.path(file))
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
			p.printf("each machine's URL has its own password: for the same URL everywhere, add --local-password-file FILE")
		}
	case shared.Password == "":
		p.printf("the login file has no local password, so each host has its own URL: " +
			"add one on a cluster machine with understudy user refresh-login FILE")
	case shared.Password != password:
		p.printf("this service keeps its local password: to use the login file's, add it to %s, "+
			"as in docs/proxy.md#change-the-local-password", file)
	}

	// Unlike url.UserPassword, this also escapes the characters that a shell would interpret.
	return "redis://:" + url.QueryEscape(password) + "@" + address, nil
}
