package setup

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/secure"
)

// These must match deploy/package/proxy.service.
const (
	kindProxy     = "proxy@"
	keyProxyFlags = "PROXY_FLAGS"
)

// proxyTimeout limits each of the waits for the cluster and for the proxy.
const proxyTimeout = 30 * time.Second

// ProxyOptions configures [InstallProxy].
type ProxyOptions struct {
	// Name is the application's name, for which a cluster machine creates a map and a login. It excludes Login.
	Name string
	// Password is the local password for Name. If it is empty, a service keeps its own, and a new one gets a random one.
	Password string
	// Login is the login to install if Name is empty.
	Login *secure.LoginFile
	// Compose connects a Compose project. If it is nil, a service keeps any relay socket and its password.
	Compose *ComposeOptions

	// Listen lists IP:PORT or localhost:PORT. If it is empty, an existing service keeps its addresses, and a new one uses
	// the login file's port.
	Listen []string
	// Flags holds the proxy's flags by name. An empty value removes one. An existing service keeps its other flags.
	Flags map[string]string
	// Memory is the value of --memory in bytes, or 0 if it is not in Flags.
	Memory int64
	// CheckFlags verifies that a proxy would start with args, which include the flags that the service keeps, and with
	// sockets at the given addresses.
	CheckFlags func(args, addresses []string) error
	// CheckLogin verifies that Login can read a map. Name does not need it.
	CheckLogin func(ctx context.Context, mapName string) error
}

// proxySession holds the state of [InstallProxy], or of a command that changes an installed proxy.
type proxySession struct {
	*session
	ProxyOptions
	instance  proxyunit.Instance
	installed *secure.LoginFile // the instance's current login, or nil
	env       settings          // the planned proxy.env
	addresses []string          // the planned sockets, or nil to keep the current ones

	access    accessPlan // zero without Name
	relayless []fileList // the ways of starting the Compose project that lack the relay
	isFailing bool       // the running proxy cannot read its map
}

// InstallProxy installs a login, starts its proxy service and waits until that serves. It returns the Redis URL. A running
// service is restarted only if its settings change.
//
// A failure rolls back the changes to the machine. A new map and user remain, because another machine may already be using
// the map, and a rerun replaces the user.
func InstallProxy(ctx context.Context, m Machine, o ProxyOptions, out io.Writer) (redisURL string, err error) {
	if !hasSystemd(m) {
		return "", reject("systemd is not running on this machine: have your supervisor run this command without --install")
	}
	s, err := lockMachine(m, kindProxy, out)
	if err != nil {
		return "", err
	}
	defer s.close()

	p := &proxySession{session: s, ProxyOptions: o}
	if err := p.plan(ctx); err != nil {
		return "", err
	}

	if err := p.createAccess(ctx); err != nil {
		return "", err
	}
	redisURL, err = p.install(ctx)
	if err != nil {
		return "", p.changes.undo(ctx, err)
	}
	return redisURL, nil
}

// install applies the plan to the machine. The files that applications use come last, when the proxy is serving.
func (p *proxySession) install(ctx context.Context) (redisURL string, err error) {
	if err := p.start(ctx); err != nil {
		return "", err
	}
	address, err := p.awaitReady(ctx)
	if err != nil {
		return "", err
	}
	if err := p.addPassword(ctx, address); err != nil {
		return "", err
	}

	if p.Compose != nil && p.Compose.Password != "" {
		if err := p.awaitRelayPassword(ctx, p.Compose.Password, true); err != nil {
			return "", err
		}
	}

	redisURL, err = p.redisURL(address)
	if err != nil {
		return "", err
	}
	if err := p.saveURL(redisURL); err != nil {
		return "", err
	}
	if err := p.writeRelayDocuments(ctx); err != nil {
		return "", err
	}
	return redisURL, p.forgetRelay()
}

func (p *proxySession) saveURL(redisURL string) error {
	if _, err := p.update(p.instance.ConfigFile("redis.env"), "REDIS_URL="+redisURL+"\n", 0o600); err != nil {
		return err
	}
	p.printf("the URL is saved in %s, for EnvironmentFile= in the application's unit", p.instance.ConfigFile("redis.env"))
	return nil
}

// displayName returns the operand with which other commands find this proxy.
func (p *proxySession) displayName() string { return cmp.Or(p.Name, string(p.instance)) }

func (p *proxySession) flag(name string) string {
	value, _ := cutFlag(strings.Fields(p.env.get(keyProxyFlags)), name)
	return value
}

// hasNewMap reports whether the login's map changes, which is the only part of that file that a proxy does not reread.
func (p *proxySession) hasNewMap() bool { return p.installed == nil || p.installed.Map != p.Login.Map }

// plan chooses the instance, its flags and its addresses, and runs the preflight checks.
func (p *proxySession) plan(ctx context.Context) error {
	if err := p.chooseInstance(); err != nil {
		return err
	}

	text, err := readEnvFile(p.machine.Root(), p.instance.ConfigFile("proxy.env"))
	if err != nil {
		return err
	}
	p.env = settings{text: text}
	oldHealth := p.flag("health-listen")
	p.env = withProxyFlags(p.env, p.Flags)

	if err := p.planCompose(ctx); err != nil {
		return err
	}
	if p.Name != "" {
		p.Login = p.draftLogin()
	}

	current, wanted, err := p.planAddresses(ctx)
	if err != nil {
		return err
	}

	// The check cannot see flags in an operator's drop-in, so it must not block a rotated login, which needs no restart.
	if p.env.text != text || p.addresses != nil || p.hasNewMap() {
		if err := p.CheckFlags(splitArgs(p.env.get(keyProxyFlags)), wanted); err != nil {
			return fmt.Errorf("nothing was installed, because the proxy would not start: %w", err)
		}
	}

	// The instance releases its own addresses when it restarts.
	var held []string
	if p.changes.isActive(ctx, p.instance.Socket()) {
		held = current
	}
	if err := p.checkSockets(ctx, wanted, held); err != nil {
		return err
	}
	if err := p.checkHealthAddress(ctx, oldHealth, held); err != nil {
		return err
	}

	if err := p.planPassword(wanted[0]); err != nil {
		return err
	}
	if err := p.checkAccess(ctx); err != nil {
		return err
	}

	// The cluster is serving, so a proxy that is not needs a restart. After a restore, it still expects the old cluster's ID.
	if p.Name != "" && p.isRunning(ctx) {
		ctx, cancel := context.WithTimeout(ctx, proxyTimeout)
		defer cancel()
		p.isFailing = admin.CheckProxy(ctx, p.machine.Dial, current[0]) != nil
	}
	return nil
}

// mapName returns the map that the proxy will serve.
func (p *proxySession) mapName() string {
	return cmp.Or(p.flag("map"), p.Login.Map, protocol.DefaultMapName)
}

// checkAccess runs the preflight checks that need the cluster.
func (p *proxySession) checkAccess(ctx context.Context) error {
	if p.Name != "" {
		if err := p.planAccess(ctx); err != nil {
			return fmt.Errorf("nothing was changed: %w", err)
		}
		return nil
	}

	// A running proxy would pass its health check with the previous login, so try the new one here.
	ctx, cancel := context.WithTimeout(ctx, proxyTimeout)
	defer cancel()
	if err := p.CheckLogin(ctx, p.mapName()); err != nil {
		return fmt.Errorf("nothing was installed, because a read with this login failed: %w", err)
	}
	return nil
}
