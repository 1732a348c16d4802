package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/client/proxy"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/flags"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/spool"
)

func (a *arguments) proxyFlags(f *pflag.FlagSet) {
	f.StringArrayVar(&a.proxy.Listen, "listen", nil, "`IP:PORT` or socket path; repeatable ("+proxy.DefaultAddress+")")
	f.Lookup("listen").Annotations = map[string][]string{repeatable: nil}
	f.StringVar(&a.proxy.PasswordFile, "local-password-file", "", "`FILE` with the callers' password")
	f.BoolVar(&a.proxy.NoPassword, "no-password", false, "admit every local caller, as a sidecar does")
	f.StringVar(&a.proxy.ExposeAs, "expose-as", "", "admit other hosts, which use `HOST:PORT`")
	f.StringVar(&a.proxy.HealthListen, "health-listen", "", "`IP:PORT` for /livez, /readyz and /metrics")

	a.memory = proxy.DefaultMemory
	flags.SizeVar(f, &a.memory, "memory", "derive the quotas from this `SIZE` (512MiB)")
	a.mapFlag(f)
}

func checkProxy(a *arguments) error {
	for name, value := range map[string]string{
		"local-password-file": a.proxy.PasswordFile,
		"expose-as":           a.proxy.ExposeAs,
		"health-listen":       a.proxy.HealthListen,
	} {
		if a.changedFlags[name] && value == "" {
			return fmt.Errorf("--%s is empty: give it a value, or omit it", name)
		}
	}

	if a.memory < proxy.MinMemory {
		return fmt.Errorf("--memory is too low: use at least %s", protocol.FormatSize(proxy.MinMemory))
	}
	if a.changedFlags["map"] {
		return protocol.CheckName("map", a.mapName)
	}
	return nil
}

// proxy serves the client APIs to local programs until interrupted.
func (r runner) proxy(ctx context.Context) error {
	// On a cluster's machine, the secret is loaded without any flag.
	if r.login.UsesTLS() && r.args.loginFile == "" {
		return usageError("the proxy needs a login file, and never uses the cluster secret: pass --login FILE, " +
			"as written by understudy user add NAME --can write --write-login FILE")
	}

	inherited, err := proxy.InheritedSockets(r.Env, os.Getpid())
	if err != nil {
		return err
	}
	settings := r.args.proxy
	settings.LoginFile = r.args.loginFile
	if len(inherited) > 0 { // Otherwise the variable may belong to another service that started this process.
		// A unit cannot pass --local-password-file instead, which would rule out a Unix socket and --no-password.
		settings.StateDir, _, _ = strings.Cut(r.Env("STATE_DIRECTORY"), ":")
	}
	sockets, err := proxy.Listen(ctx, settings, inherited)
	if _, ok := errors.AsType[proxy.SettingsError](err); ok {
		return usageError(err.Error())
	}
	if err != nil {
		return err
	}
	defer sockets.Close()

	home := cmp.Or(r.args.mapName, protocol.DefaultMapName)
	if _, err := fmt.Fprint(r.Stdout, describeProxy(sockets, home)); err != nil {
		return err
	}

	logs := spool.New(r.Stderr) // A stalled reader must not block requests.
	defer logs.Close()
	log, err := daemon.NewLogger(logs, "console", "info")
	if err != nil {
		return err
	}

	if notify := daemon.SupervisorFromEnv(r.Env).Notify; notify != nil {
		if err := notify("READY=1"); err != nil {
			log.Warn().Err(err).Msg("failed to notify supervisor")
		}
	}

	return proxy.Run(ctx, sockets, proxy.Options{
		Addresses:      r.args.monitors,
		Login:          r.login,
		Map:            home,
		RequestTimeout: r.args.timeout,
		Memory:         r.args.memory,
		OpenFiles:      quota.OpenFiles(),
		Log:            log,
	})
}

// describeProxy returns the addresses to paste into an application's configuration.
func describeProxy(sockets *proxy.Sockets, home string) string {
	var text strings.Builder
	line := func(label, value string) { fmt.Fprintf(&text, "%-9s %s\n", label+":", value) }

	for _, s := range sockets.Clients {
		if s.IsUnix() {
			line("HTTP", "curl --unix-socket "+s.Address+" http://localhost/v1/kv")
			line("etcd", "unix://"+s.Address)
			line("Redis", "unix://"+s.Address)
		} else {
			line("HTTP", "http://"+s.Address+"/v1/kv")
			line("etcd", "http://"+s.Address)
			line("Redis", "redis://"+s.Address)
		}
	}
	if sockets.Health != nil {
		address := sockets.Health.Addr().String()
		if tcp, ok := sockets.Health.Addr().(*net.TCPAddr); ok && tcp.IP.IsUnspecified() { // Browsers reject a wildcard.
			address = fmt.Sprintf("127.0.0.1:%d", tcp.Port)
		}
		line("Metrics", "http://"+address+"/metrics")
	}

	line("Map", home)
	if sockets.PasswordFile == "" {
		line("Password", "none")
	} else {
		line("Password", "in "+sockets.PasswordFile+", with any user name")
	}
	return text.String()
}
