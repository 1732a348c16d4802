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
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/sys/systemd"
	"understudy.example/pkg/transport/secure"
)

// installedProxies returns the machine's instances in order, including partly installed or removed ones.
func installedProxies(m Machine) []proxyunit.Instance {
	instances := slices.Collect(maps.Keys(proxyunit.Installed(systemd.Root(m.Root()))))
	entries, _ := os.ReadDir(filepath.Join(m.Root(), proxyunit.ConfigRoot)) // It is missing before the first installation.
	for _, entry := range entries {
		if entry.IsDir() {
			instances = append(instances, proxyunit.Instance(entry.Name()))
		}
	}

	slices.Sort(instances)
	return slices.Compact(instances)
}

// findProxy returns the instance that has this name, or that the installer created for it.
func findProxy(m Machine, name string) (proxyunit.Instance, error) {
	installed := installedProxies(m)
	for _, instance := range []proxyunit.Instance{proxyunit.Instance(name), proxyunit.InstanceFor(name)} {
		if slices.Contains(installed, instance) {
			return instance, nil
		}
	}

	var names []string
	for _, instance := range installed {
		names = append(names, instance.Name(installedUser(m, instance)))
	}
	return "", reject("this machine has no proxy %s. Installed proxies: %s", name, cmp.Or(strings.Join(names, ", "), "none"))
}

// installedUser returns the user of an instance's login, or "" if that is unreadable.
func installedUser(m Machine, instance proxyunit.Instance) string {
	login, err := secure.ReadLoginFile(filepath.Join(m.Root(), instance.ConfigFile("login")))
	if err != nil {
		return ""
	}
	return login.User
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
	p.installed, _ = secure.ReadLoginFile(p.changes.path(p.instance.ConfigFile("login"))) // A broken proxy must be removable.
	if string(p.instance) == name {
		p.Name = p.instance.Name(installedUser(m, p.instance))
	}
	if p.env.text, err = readEnvFile(m.Root(), p.instance.ConfigFile("proxy.env")); err != nil {
		s.close()
		return nil, err
	}
	return p, nil
}

// stopUnits disables and stops the instance. The socket comes first, because a connection would start the service again.
func (p *proxySession) stopUnits(ctx context.Context) error {
	for _, unit := range []string{p.instance.Socket(), p.instance.Service()} {
		for _, verb := range []string{"disable", "stop"} {
			if err := p.changes.systemctl(ctx, verb, unit); err != nil && hasUnit(p.machine, unitName(kindProxy)) {
				return err
			}
		}
	}
	return nil
}

// probeTimeout limits one request to a running proxy, where no response is an acceptable result.
const probeTimeout = 5 * time.Second

// probe returns the health of the running instance, which is zero if that does not respond.
func (p *proxySession) probe(ctx context.Context) admin.ProxyHealth {
	addresses, err := p.configuredAddresses(ctx)
	if err != nil {
		return admin.ProxyHealth{}
	}

	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	health, _ := admin.ProbeProxy(ctx, p.machine.Dial, addresses[0])
	return health
}

func (p *proxySession) isRunning(ctx context.Context) bool {
	return p.changes.isActive(ctx, p.instance.Service())
}

func (p *proxySession) hasRelay() bool {
	return exists(p.machine.Root(), dropIn(p.instance.Socket(), "relay"))
}

// ProxyURL returns the Redis URL at which this machine reaches an installed proxy.
func ProxyURL(m Machine, name string) (string, error) {
	instance, err := findProxy(m, name)
	if err != nil {
		return "", err
	}

	text, err := readOptional(m.Root(), instance.ConfigFile("redis.env"))
	redisURL := settings{text: text}.get("REDIS_URL")
	switch {
	case errors.Is(err, fs.ErrPermission):
		return "", reject("only root can read the password of proxy %s: rerun the command with sudo", name)
	case err == nil && redisURL == "":
		return "", reject("proxy %[1]s has no saved URL: run understudy proxy --install %[1]s", name)
	}

	// With --expose-as, the saved address may resolve only in containers, or lead to another machine.
	address := proxyunit.Installed(systemd.Root(m.Root()))[instance].Address
	if credentials, _, ok := strings.Cut(redisURL, "@"); ok && addrPort(address) != "" {
		redisURL = credentials + "@" + address
	}
	return redisURL, err
}

// ProxyOfUser returns the name of this machine's proxy for which [InstallProxy] created user, or "" if there is none or
// the caller cannot read its login.
func ProxyOfUser(m Machine, user string) string {
	for _, instance := range installedProxies(m) {
		name := instance.Name(user)
		if installedUser(m, instance) == user && strings.HasPrefix(user, name+".") {
			return name
		}
	}
	return ""
}
