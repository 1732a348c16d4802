package host

import (
	"context"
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

// ProxyTemplate is the packaged unit of which each proxy's service is an instance. See deploy/package/proxy.service.
const ProxyTemplate = "understudy-proxy@.service"

// Proxy is a proxy's service and socket on a machine.
type Proxy struct {
	Machine  Machine
	Instance proxyunit.Instance
}

// InstalledProxies returns the machine's instances in order, including partly installed or removed ones.
func InstalledProxies(m Machine) []proxyunit.Instance {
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

// User returns the user of the instance's login, or "" if that is unreadable.
func (p Proxy) User() string {
	login, err := secure.ReadLoginFile(filepath.Join(p.Machine.Root(), p.Instance.ConfigFile("login")))
	if err != nil {
		return ""
	}
	return login.User
}

// Name returns the name by which the operator knows the proxy.
func (p Proxy) Name() string { return p.Instance.Name(p.User()) }

// IsRunning reports whether the service is active.
func (p Proxy) IsRunning(ctx context.Context) bool {
	return isActive(ctx, p.Machine, p.Instance.Service())
}

// probeTimeout limits one request to a running proxy, where no response is an acceptable result.
const probeTimeout = 5 * time.Second

// Probe returns the health of the running instance, which is zero if that does not respond.
func (p Proxy) Probe(ctx context.Context) admin.ProxyHealth {
	addresses, err := p.Addresses(ctx)
	if err != nil {
		return admin.ProxyHealth{}
	}

	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	health, _ := admin.ProbeProxy(ctx, p.Machine.Dial, addresses[0])
	return health
}

// Stop disables and stops the instance. The socket comes first, because a connection would start the service again.
func (p Proxy) Stop(ctx context.Context) error {
	for _, unit := range []string{p.Instance.Socket(), p.Instance.Service()} {
		for _, verb := range []string{"disable", "stop"} {
			if _, err := p.Machine.Run(ctx, "systemctl", verb, unit); err != nil && HasUnit(p.Machine, ProxyTemplate) {
				return err
			}
		}
	}
	return nil
}

// Addresses returns the socket unit's addresses other than the relay's, of which there is at least one.
func (p Proxy) Addresses(ctx context.Context) (addresses []string, err error) {
	text, err := p.Machine.Run(ctx, "systemctl", "show", "--value", "--property", "Listen", p.Instance.Socket())
	if err != nil {
		return nil, err
	}

	for line := range strings.SplitSeq(text, "\n") {
		if address, ok := strings.CutSuffix(line, " (Stream)"); ok && address != p.Instance.RelaySocket() {
			addresses = append(addresses, address)
		}
	}
	if len(addresses) == 0 {
		return nil, Reject("%[1]s has no address: check it with systemctl cat %[1]s", p.Instance.Socket())
	}
	return addresses, nil
}
