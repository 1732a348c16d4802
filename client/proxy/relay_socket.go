package proxy

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"understudy.example/client/redis/server"
	"understudy.example/pkg/api/httpd"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
)

// ParseRelayPassword returns the password in the text of a [proxyunit.RelayPasswordName] file, or "" if the text is empty.
// Its errors never include the password.
func ParseRelayPassword(text string) (string, error) {
	if text == "" {
		return "", nil
	}

	password := strings.TrimRight(text, "\r\n")
	if password == "" || len(password) > maxPasswordBytes || strings.ContainsFunc(password, unicode.IsControl) {
		return "", fmt.Errorf("the password must be one line of 1 to %d bytes", maxPasswordBytes)
	}
	return password, nil
}

// separateRelay moves the relay's socket, if there is one, from s.Clients to s.Relay, and reads its passwords.
func (s *Sockets) separateRelay() (err error) {
	isRelay := func(c Socket) bool { return filepath.Base(c.Listener.Addr().String()) == proxyunit.RelaySocketName }
	i := slices.IndexFunc(s.Clients, isRelay)
	if i < 0 {
		return nil
	}
	s.Relay = &Socket{Listener: s.Clients[i].Listener}
	s.Clients = slices.Delete(s.Clients, i, i+1)

	s.Relay.Passwords, err = s.settings.readRelayPasswords()
	return err
}

// ParseEarlierRelayPasswords returns the passwords in the text of a [proxyunit.EarlierRelayPasswordsName] file. Its errors
// never include a password.
func ParseEarlierRelayPasswords(text string) (passwords []string, err error) {
	if len(text) > maxPasswordFileBytes {
		return nil, fmt.Errorf("the earlier passwords have more than %d bytes", maxPasswordFileBytes)
	}

	for line := range strings.Lines(text) {
		password, err := ParseRelayPassword(line)
		if err != nil {
			return nil, err
		}
		passwords = append(passwords, password)
	}
	return passwords, nil
}

func (s Settings) relayFile(base string) string {
	return filepath.Join(filepath.Dir(s.LoginFile), base)
}

// readRelayPasswords returns the passwords of the relay's socket, or nil if it needs none.
func (s Settings) readRelayPasswords() ([]string, error) {
	name := s.relayFile(proxyunit.RelayPasswordName)
	text, err := s.readPasswordFile(name)
	if err != nil {
		return nil, fmt.Errorf("read the relay's password: %w; rerun the installer with --compose and a password flag", err)
	}
	latest, err := ParseRelayPassword(text)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	if latest == "" {
		return nil, nil
	}

	name = s.relayFile(proxyunit.EarlierRelayPasswordsName)
	if text, err = s.readPasswordFile(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("read the relay's earlier passwords: %w", err)
	}
	earlier, err := ParseEarlierRelayPasswords(text)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	return append(earlier, latest), nil
}

// serveRelay serves Redis clients on the relay's socket, in a goroutine of servers.
func (p *proxy) serveRelay(servers *daemon.Group, s Socket, settings Settings) {
	users := &access.Users{Log: p.Log}
	if len(s.Passwords) > 0 {
		users.SetShared(s.Passwords)
		reloader := passwordReloader{
			file:     settings.relayFile(proxyunit.RelayPasswordName),
			read:     func(s Settings, _ string) ([]string, error) { return s.readRelayPasswords() },
			settings: settings,
			users:    users,
			log:      p.Log,
			current:  s.Passwords,
		}
		servers.Go("relay passwords", reloader.run)
	}

	notFound := func(w http.ResponseWriter, _ *http.Request) {
		httpx.WriteError(w, problem.Errorf(problem.NotFound, "this address serves only Redis clients"))
	}
	o := httpd.Options{
		Handler:     http.HandlerFunc(notFound),
		Redis:       server.Endpoint{Server: p.redis, Users: users},
		Users:       users,
		AnyHost:     true,
		MustLogIn:   len(s.Passwords) > 0,
		Ledger:      p.ledger,
		Log:         p.Log,
		GracePeriod: gracePeriod,
	}
	servers.Go("relay", func(ctx context.Context) error { return httpd.Serve(ctx, linger(p.usage.relay), o) })
}
