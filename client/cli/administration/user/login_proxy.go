package user

import (
	"context"
	"crypto/rand"
	"net/netip"
	"slices"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/proxysetup"
	"understudy.example/client/proxy"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// chooseLocalProxy gives the login a local password and port, unless it has kept those of an existing file.
func (w *loginWriter) chooseLocalProxy(ctx context.Context, s framework.Session) error {
	if w.login.Proxy != (secure.LocalProxy{}) {
		return nil
	}

	user := w.login.User
	w.login.Proxy = secure.LocalProxy{Port: proxysetup.DerivedPort(user), Password: rand.Text()}
	w.proxyChanged = true

	users, err := s.Monitors.Users(ctx)
	if problem.CodeOf(err) == problem.Forbidden { // refresh-login needs only read access.
		return nil
	}
	if err != nil {
		return err
	}
	w.login.Proxy.Port = ChooseProxyPort(user, users.Users)
	w.proxyChanged = slices.ContainsFunc(users.Users, func(u wire.UserStatus) bool { return u.Name == user })
	return nil
}

// ChooseProxyPort returns the default port for a cluster's only user, and otherwise one derived from the name. The cluster
// does not record ports, and numbering the users would repeat a port after a removal.
func ChooseProxyPort(user string, users []wire.UserStatus) uint16 {
	taken := map[uint16]bool{}
	for _, other := range users {
		if other.Name != user {
			taken[proxysetup.DerivedPort(other.Name)] = true
		}
	}
	if len(taken) == 0 {
		return netip.MustParseAddrPort(proxy.DefaultAddress).Port()
	}

	port := proxysetup.DerivedPort(user)
	for taken[port] {
		port++
	}
	return port
}
