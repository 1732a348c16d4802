package proxysetup

import (
	"bytes"
	"errors"
	"io/fs"
	"slices"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/secure"
)

// chooseInstance finds the instance that has this login, which an operator may have named freely, or names a new one.
func (p *session) chooseInstance() error {
	if p.Name != "" {
		return p.chooseNamedInstance()
	}

	p.instance = proxyunit.InstanceFor(p.Login.User)
	var conflict error
	for _, name := range p.candidateInstances() {
		login, err := secure.ReadLoginFile(p.changes.Path(name.ConfigFile("login")))
		switch {
		case err != nil:
		case login.User == p.Login.User && isSameCluster(login, p.Login):
			p.instance = name
			p.installed = login
			return nil
		case name == p.instance:
			conflict = host.Reject("%s has the login of another user or cluster: add a user with another name, "+
				"or delete %s to replace it", p.instance.Service(), p.instance.ConfigFile("login"))
		}
	}
	return conflict
}

// chooseNamedInstance finds the instance that is named after the application, or whose user is, or names a new one.
func (p *session) chooseNamedInstance() error {
	p.instance = proxyunit.InstanceFor(p.Name)
	for _, name := range p.candidateInstances() {
		login, err := secure.ReadLoginFile(p.changes.Path(name.ConfigFile("login")))
		switch {
		case err == nil && (name == p.instance || login.User == p.Name || proxyunit.IsUser(login.User, p.Name, p.member.Name())):
			p.instance = name
			p.installed = login
			return nil
		case name == p.instance && !errors.Is(err, fs.ErrNotExist):
			// Only that file records which map the application uses.
			return host.Reject("%v: repair the file, or delete it to connect the proxy to map %s", err, p.Name)
		}
	}
	return nil
}

// candidateInstances returns p.instance, followed by the instances that exist.
func (p *session) candidateInstances() []proxyunit.Instance {
	return append([]proxyunit.Instance{p.instance}, host.InstalledProxies(p.machine)...)
}

// isSameCluster reports whether two logins have anything in common. Each part can change during a cluster's life.
func isSameCluster(a, b *secure.LoginFile) bool {
	return a.Password == b.Password || bytes.Equal(a.Authority, b.Authority) ||
		slices.ContainsFunc(a.Addresses(), func(address string) bool { return slices.Contains(b.Addresses(), address) })
}
