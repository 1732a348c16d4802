package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/netip"
	"regexp"
	"strconv"
	"strings"

	"understudy.example/client/internal/admin"
	"understudy.example/client/setup"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// plainAddress matches addresses that need no quoting in systemd's files.
var plainAddress = regexp.MustCompile(`^[\w.:\[\]-]*$`)

// checkInstall rejects the flags that the service cannot use.
func (c *proxyCommand) checkInstall(line commandLine) error {
	if line.changed[obsoleteProxyFlag] {
		return fmt.Errorf("--%s no longer has any effect: omit it", obsoleteProxyFlag)
	}

	switch {
	case line.changed["local-password-file"]:
		return errors.New("--install takes the password from the login file's #local-proxy line: omit --local-password-file")
	case line.changed["shutdown-delay"]:
		return errors.New("--install does not accept --shutdown-delay: add After=understudy-proxy@NAME.service " +
			"to the application's unit instead")
	case line.changed["monitor"]:
		return errors.New("--install takes the addresses from a login file: edit them there, and omit --monitor")
	case !plainAddress.MatchString(c.settings.ExposeAs + c.settings.HealthListen):
		return errors.New("invalid --expose-as or --health-listen: use HOST:PORT")
	}

	for _, text := range c.settings.Listen {
		address, err := netip.ParseAddrPort(strings.Replace(text, "localhost:", "127.0.0.1:", 1))
		if err != nil || address.Port() == 0 || !plainAddress.MatchString(text) {
			return fmt.Errorf("invalid --listen %q for --install: use localhost:PORT or IP:PORT, "+
				"or see docs/proxy.md#unix-socket", text)
		}
	}
	return nil
}

// serviceFlags returns the flags on the command line that the service's own command line needs.
func (c *proxyCommand) serviceFlags(g globalFlags) map[string]string {
	flags := map[string]string{
		"expose-as":     c.settings.ExposeAs,
		"health-listen": c.settings.HealthListen,
		"map":           c.mapName,
		"memory":        strconv.FormatInt(c.memory, 10),
		"no-password":   strconv.FormatBool(c.settings.NoPassword),
		"strict-reads":  strconv.FormatBool(c.strictReads),
		"timeout":       g.timeout.String(),
	}
	maps.DeleteFunc(flags, func(name, _ string) bool { return !g.changed[name] })
	if g.changed["listen"] { // The previous value described the previous addresses.
		flags["expose-as"] = c.settings.ExposeAs
	}
	return flags
}

// runInstall starts the proxy as a service. Standard output gets only REDIS_URL, so that it can be an environment file.
func (c *proxyCommand) runInstall(ctx context.Context, s session) error {
	if s.loginFile == "" {
		return usageError("--install needs a login file: pass --login FILE, " +
			"as written by understudy user add NAME --can write --write-login FILE")
	}

	o := setup.ProxyOptions{
		Login:      s.login.File(),
		Listen:     c.settings.Listen,
		Flags:      c.serviceFlags(s.globalFlags),
		CheckFlags: func(args, addresses []string) error { return checkServiceFlags(s.loginFile, args, addresses) },
		CheckLogin: func(ctx context.Context, mapName string) error { return tryRead(ctx, s, mapName) },
	}
	if s.changed["memory"] {
		o.Memory = c.memory
	}

	url, err := setup.InstallProxy(ctx, s.Machine, o, s.Stderr)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(s.Stdout, "REDIS_URL="+url)
	return err
}

// checkServiceFlags puts the service's command line through the checks of a normal start. The flags of --install alone
// are not enough, because they may conflict with the flags and addresses that the service keeps.
func checkServiceFlags(loginFile string, args, addresses []string) error {
	service := Process{
		Args:   append([]string{"proxy", "--login", loginFile}, args...),
		Env:    func(string) string { return "" },
		Stdout: io.Discard,
		Stderr: io.Discard,
	}
	inv, err := service.parse()
	if err != nil {
		return usageError("invalid PROXY_FLAGS in proxy.env: " + err.Error())
	}
	c, ok := inv.command.(*proxyCommand)
	if !ok {
		return usageError("invalid PROXY_FLAGS in proxy.env: remove --help")
	}

	if err := c.settings.Check(addresses); err != nil {
		return usageError(err.Error())
	}
	return nil
}

// tryRead reads an arbitrary key, which needs access to only that map and no monitor.
func tryRead(ctx context.Context, s session, mapName string) error {
	path := itemPath(wire.PathMaps, cmp.Or(mapName, protocol.DefaultMapName)) + "/kv/probe"
	_, err := s.monitors.Do(ctx, admin.Request{Method: http.MethodGet, Path: path})
	if problem.CodeOf(err) == problem.NotFound {
		return nil
	}
	return err
}
