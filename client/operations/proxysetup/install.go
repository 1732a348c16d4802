// Package proxysetup runs an application's proxy as a systemd service: [Install], [RotatePassword] and [Remove].
//
// Like those of package setup, the commands run their checks before they modify anything, can be rerun after being killed,
// and change the machine through package host. What they know of the cluster comes from [setup.Membership].
//
// Start with install.go. instance.go, addresses.go and flags.go plan the service, access.go creates its map and login,
// password.go sets the local password, and units.go writes the files and starts the units. compose.go and compose_*.go
// turn a Compose project's Redis into a relay. installed.go finds a proxy for rotation.go and removal.go.
//
// The package may import pkg and the CLI's other packages, except cli.
package proxysetup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/transport/secure"
)

// keyProxyFlags must match deploy/package/proxy.service.
const keyProxyFlags = "PROXY_FLAGS"

// proxyTimeout limits each of the waits for the cluster and for the proxy.
const proxyTimeout = 30 * time.Second

// Options configures [Install].
type Options struct {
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

// Install installs a login, starts its proxy service and waits until that serves. It returns the Redis URL. A running
// service is restarted only if its settings change.
//
// A failure rolls back the changes to the machine. A new map and user remain, because another machine may already be using
// the map, and a rerun replaces the user.
func Install(ctx context.Context, m host.Machine, o Options, out io.Writer) (redisURL string, err error) {
	if !host.HasSystemd(m) {
		return "", host.Reject("systemd is not running on this machine: have your supervisor run this command without --install")
	}
	p, err := lockMachine(m, o, out)
	if err != nil {
		return "", err
	}
	defer p.close()

	if err := p.plan(ctx); err != nil {
		return "", err
	}

	if err := p.createAccess(ctx); err != nil {
		return "", err
	}
	if p.Name != "" {
		p.describeMap()
	}
	redisURL, err = p.install(ctx)
	if err != nil {
		return "", p.changes.Undo(ctx, err)
	}
	return redisURL, nil
}

// install applies the plan to the machine. The files that applications use come last, when the proxy is serving.
func (p *session) install(ctx context.Context) (redisURL string, err error) {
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

func (p *session) saveURL(redisURL string) error {
	text, err := redisEnv(redisURL)
	if err != nil {
		return err
	}
	if _, err := p.update(p.instance.ConfigFile("redis.env"), text, 0o600); err != nil {
		return err
	}
	p.Printf("the URL is saved in %s, for EnvironmentFile= in the application's unit", p.instance.ConfigFile("redis.env"))
	return nil
}

// redisEnv returns the text of redis.env. Some clients, such as PHP's sessions, need the parts of the URL.
func redisEnv(redisURL string) (string, error) {
	address, isSocket := strings.CutPrefix(redisURL, "unix://")
	password := ""
	if !isSocket {
		parsed, err := url.Parse(redisURL)
		if err != nil {
			return "", errors.New("the proxy's address does not form a valid URL: check --expose-as") // err has the password.
		}
		address = parsed.Host
		password, _ = parsed.User.Password()
	}

	return "REDIS_URL=" + envfile.Quote(redisURL) + "\nREDIS_ADDRESS=" + envfile.Quote(address) +
		"\nREDIS_PASSWORD=" + envfile.Quote(password) + "\n", nil
}

// hasNewMap reports whether the login's map changes, which is the only part of that file that a proxy does not reread.
func (p *session) hasNewMap() bool { return p.installed == nil || p.installed.Map != p.Login.Map }

// plan chooses the instance, its flags and its addresses, and runs the preflight checks.
func (p *session) plan(ctx context.Context) error {
	if err := p.chooseInstance(); err != nil {
		return err
	}

	text, err := host.ReadEnvFile(p.machine.Root(), p.instance.ConfigFile("proxy.env"))
	if err != nil {
		return err
	}
	p.env = text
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
	if p.env != text || p.addresses != nil || p.hasNewMap() {
		args, err := splitArgs(p.env.Get(keyProxyFlags))
		if err != nil {
			return fmt.Errorf("nothing was installed, because %s in proxy.env is invalid: %w", keyProxyFlags, err)
		}
		if err := p.CheckFlags(args, wanted); err != nil {
			return fmt.Errorf("nothing was installed, because the proxy would not start: %w", err)
		}
	}

	// The instance releases its own addresses when it restarts.
	var held []string
	if p.changes.IsActive(ctx, p.instance.Socket()) {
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
	if p.Name != "" && p.service().IsRunning(ctx) {
		ctx, cancel := context.WithTimeout(ctx, proxyTimeout)
		defer cancel()
		p.isFailing = admin.CheckProxy(ctx, p.machine.Dial, current[0]) != nil
	}
	return nil
}

// checkAccess runs the preflight checks that need the cluster.
func (p *session) checkAccess(ctx context.Context) error {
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
