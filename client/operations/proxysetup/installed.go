package proxysetup

import (
	"cmp"
	"errors"
	"io"
	"io/fs"
	"slices"
	"strings"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/sys/systemd"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/secure"
)

// findProxy returns the instance that has this name, or that the installer created for it.
func findProxy(m host.Machine, name string) (proxyunit.Instance, error) {
	installed := host.InstalledProxies(m)
	for _, instance := range []proxyunit.Instance{proxyunit.Instance(name), proxyunit.InstanceFor(name)} {
		if slices.Contains(installed, instance) {
			return instance, nil
		}
	}

	var names []string
	for _, instance := range installed {
		names = append(names, host.Proxy{Machine: m, Instance: instance}.Name())
	}
	return "", host.Reject("this machine has no proxy %s. Installed proxies: %s",
		name, cmp.Or(strings.Join(names, ", "), "none"))
}

// openProxy locks the machine in order to change an installed proxy. The caller must call close.
func openProxy(m host.Machine, name string, out io.Writer) (*session, error) {
	p, err := lockMachine(m, Options{Name: name}, out)
	if err != nil {
		return nil, err
	}

	if p.instance, err = findProxy(m, name); err != nil {
		p.close()
		return nil, err
	}
	p.installed, _ = secure.ReadLoginFile(p.changes.Path(p.instance.ConfigFile("login"))) // A broken proxy must be removable.
	if string(p.instance) == name {
		p.Name = p.service().Name()
	}
	if p.env, err = host.ReadEnvFile(m.Root(), p.instance.ConfigFile("proxy.env")); err != nil {
		p.close()
		return nil, err
	}
	return p, nil
}

func (p *session) hasRelay() bool {
	return host.Exists(p.machine.Root(), dropIn(p.instance.Socket(), "relay"))
}

// URL returns the Redis URL at which this machine reaches an installed proxy.
func URL(m host.Machine, name string) (string, error) {
	instance, err := findProxy(m, name)
	if err != nil {
		return "", err
	}

	text, err := host.ReadOptional(m.Root(), instance.ConfigFile("redis.env"))
	redisURL := host.EnvFile(text).Get("REDIS_URL")
	switch {
	case errors.Is(err, fs.ErrPermission):
		return "", host.Reject("only root can read the password of proxy %s: rerun the command with sudo", name)
	case err == nil && redisURL == "":
		return "", host.Reject("proxy %[1]s has no saved URL: run understudy proxy --install %[1]s", name)
	}

	// With --expose-as, the saved address may resolve only in containers, or lead to another machine.
	address := proxyunit.Installed(systemd.Root(m.Root()))[instance].Address
	if credentials, _, ok := strings.Cut(redisURL, "@"); ok && addrlist.Port(address) != "" {
		redisURL = credentials + "@" + address
	}
	return redisURL, err
}

// NameOfUser returns the name of this machine's proxy for which [Install] created user, or "" if there is none or
// the caller cannot read its login.
func NameOfUser(m host.Machine, user string) string {
	for _, instance := range host.InstalledProxies(m) {
		service := host.Proxy{Machine: m, Instance: instance}
		name := instance.Name(user)
		if service.User() == user && strings.HasPrefix(user, name+".") {
			return name
		}
	}
	return ""
}
