package setup

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"understudy.example/pkg/sys/systemd"
	"understudy.example/pkg/transport/secure"
)

// installedProxies returns the sorted names of the machine's instances, including partly installed or removed ones.
func installedProxies(m Machine) []string {
	names := slices.Collect(maps.Keys(systemd.Root(m.Root()).Proxies()))
	entries, _ := os.ReadDir(filepath.Join(m.Root(), proxyConfigDir)) // It is missing before the first installation.
	for _, entry := range entries {
		if entry.IsDir() {
			names = append(names, entry.Name())
		}
	}

	slices.Sort(names)
	return slices.Compact(names)
}

// findProxy returns the instance that has this name, or that the installer created for it.
func findProxy(m Machine, name string) (instance string, err error) {
	installed := installedProxies(m)
	for _, instance := range []string{name, systemd.ProxyInstance(name)} {
		if slices.Contains(installed, instance) {
			return instance, nil
		}
	}

	for i, instance := range installed {
		installed[i] = proxyName(m, instance)
	}
	list := cmp.Or(strings.Join(installed, ", "), "none")
	return "", reject("this machine has no proxy %s. Installed proxies: %s", name, list)
}

// proxyName returns the name that an instance was installed with. That differs if systemd does not allow it, and then only
// the login's user NAME.MACHINE records it.
func proxyName(m Machine, instance string) string {
	login, err := secure.ReadLoginFile(filepath.Join(m.Root(), proxyConfigDir, instance, "login"))
	if err != nil {
		return instance
	}

	for i, c := range login.User {
		if c == '.' && systemd.ProxyInstance(login.User[:i]) == instance {
			return login.User[:i]
		}
	}
	return instance
}

// openProxy locks the machine in order to change an installed proxy. The caller must call close.
func openProxy(m Machine, name string, out io.Writer) (*proxySession, error) {
	s, err := lockMachine(m, kindProxy, out)
	if err != nil {
		return nil, err
	}

	p := &proxySession{session: s, ProxyOptions: ProxyOptions{Name: name}}
	if p.instance, err = findProxy(m, name); err != nil {
		s.close()
		return nil, err
	}
	p.installed, _ = secure.ReadLoginFile(p.changes.path(p.configFile("login"))) // A broken proxy must be removable.
	if p.instance == name {
		p.Name = proxyName(m, name)
	}
	if p.env.text, err = readOptional(m.Root(), p.configFile("proxy.env")); err != nil {
		s.close()
		return nil, err
	}
	return p, nil
}

// stopUnits disables and stops the instance. The socket comes first, because a connection would start the service again.
func (p *proxySession) stopUnits(ctx context.Context) error {
	for _, unit := range []string{p.socket(), p.service()} {
		for _, verb := range []string{"disable", "stop"} {
			if err := p.changes.systemctl(ctx, verb, unit); err != nil && hasUnit(p.machine, unitName(kindProxy)) {
				return err
			}
		}
	}
	return nil
}

func (p *proxySession) hasRelay() bool { return exists(p.machine.Root(), dropIn(p.socket(), "relay")) }

// ProxyURL returns the Redis URL at which this machine reaches an installed proxy.
func ProxyURL(m Machine, name string) (string, error) {
	instance, err := findProxy(m, name)
	if err != nil {
		return "", err
	}

	text, err := readOptional(m.Root(), proxyConfigDir+instance+"/redis.env")
	redisURL := settings{text: text}.get("REDIS_URL")
	switch {
	case errors.Is(err, fs.ErrPermission):
		return "", reject("only root can read the password of proxy %s: rerun the command with sudo", name)
	case err == nil && redisURL == "":
		return "", reject("proxy %[1]s has no saved URL: run understudy proxy --install %[1]s", name)
	}

	// With --expose-as, the saved address may resolve only in containers, or lead to another machine.
	address := systemd.Root(m.Root()).Proxies()[instance].Address
	if credentials, _, ok := strings.Cut(redisURL, "@"); ok && addrPort(address) != "" {
		redisURL = credentials + "@" + address
	}
	return redisURL, err
}

// ProxyOfUser returns the name of this machine's proxy for which [InstallProxy] created user, or "" if there is none or
// the caller cannot read its login.
func ProxyOfUser(m Machine, user string) string {
	for _, instance := range installedProxies(m) {
		name := proxyName(m, instance)
		login, err := secure.ReadLoginFile(filepath.Join(m.Root(), proxyConfigDir, instance, "login"))
		if err == nil && login.User == user && strings.HasPrefix(user, name+".") {
			return name
		}
	}
	return ""
}
