package proxy

import (
	"context"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"understudy.example/client/redis/server"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/httpd"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
)

// ParseRelayPassword returns the password in the text of a [proxyunit.RelayPasswordName] file, or "" if the text is empty. Its
// errors never include the password.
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

// separateRelay moves the relay's socket, if there is one, from s.Clients to s.Relay, and reads its password.
func (s *Sockets) separateRelay() error {
	isRelay := func(c Socket) bool { return filepath.Base(c.Listener.Addr().String()) == proxyunit.RelaySocketName }
	i := slices.IndexFunc(s.Clients, isRelay)
	if i < 0 {
		return nil
	}
	s.Relay = &Socket{Listener: s.Clients[i].Listener}
	s.Clients = slices.Delete(s.Clients, i, i+1)

	name := filepath.Join(filepath.Dir(s.settings.LoginFile), proxyunit.RelayPasswordName)
	text, err := s.settings.readPasswordFile(name)
	if err != nil {
		return fmt.Errorf("read the relay's password: %w; rerun the installer with --compose and a password flag", err)
	}
	password, err := ParseRelayPassword(text)
	if err != nil {
		return fmt.Errorf("read %s: %w", name, err)
	}

	if password != "" {
		s.Relay.Passwords = []string{password}
	}
	return nil
}

// serveRelay serves Redis clients on the relay's socket, in a goroutine of servers.
func (p *proxy) serveRelay(servers *daemon.Group, s Socket) {
	users := new(access.Users)
	if len(s.Passwords) > 0 {
		users = access.SharedPassword(s.Passwords...)
	}
	users.Log = p.Log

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
