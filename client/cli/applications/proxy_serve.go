package applications

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"al.essio.dev/pkg/shellescape"

	"understudy.example/client/cli/framework"
	"understudy.example/client/proxy"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/version"
	"understudy.example/pkg/transport/clusterclient"
	"understudy.example/pkg/transport/invalidation"
)

// runServe serves the client APIs to local programs until interrupted.
func (c *ProxyCommand) runServe(ctx context.Context, s framework.Session) error {
	// On a cluster's machine, the secret is loaded without any flag.
	if s.Login.UsesTLS() && s.LoginFile == "" {
		return framework.UsageError("the proxy needs a login file, and never uses the cluster secret: pass --login FILE, " +
			"as written by understudy user add NAME --can write --write-login FILE, or start a service with --install NAME")
	}

	stderr, restoreProcess := daemon.PrepareProcess(s.Stderr)
	defer restoreProcess()
	heap, restoreHeap := daemon.SetHeapLimit(c.memory)
	defer restoreHeap()
	daemon.SetTimerSlack(time.Millisecond) // The proxy never waits for a disk.

	log, err := daemon.NewLogger(stderr, "console", "info")
	if err != nil {
		return err
	}
	restoreLogs := daemon.RedirectLogs(log)
	defer restoreLogs()

	inherited, err := proxy.InheritedSockets()
	if err != nil {
		return err
	}
	settings := c.settings
	settings.LoginFile = s.LoginFile
	if file := s.Login.File(); file != nil {
		settings.InitialPassword = file.Proxy.Password
	}
	settings.Log = log
	if len(inherited) > 0 { // Otherwise the variable may belong to another service that started this process.
		// A unit cannot pass --local-password-file instead, which would rule out a Unix socket and --no-password.
		settings.StateDir, _, _ = strings.Cut(s.Env("STATE_DIRECTORY"), ":")
	}
	sockets, err := proxy.Listen(ctx, settings, inherited)
	if _, ok := errors.AsType[proxy.SettingsError](err); ok {
		return framework.UsageError(err.Error())
	}
	if err != nil {
		return err
	}
	defer sockets.Close()

	home := cmp.Or(c.mapName, protocol.DefaultMapName)
	if _, err := fmt.Fprint(s.Stdout, describeProxy(sockets, home)); err != nil {
		return err
	}

	release, _ := version.Info()
	log.Info().Str("version", release).Str("memory", protocol.FormatSize(c.memory)).Str("heap", heap).Msg("proxy starting")

	secondSignal, stopSignals := signalsAfter(ctx)
	defer stopSignals()

	o := proxy.Options{
		Addresses:      s.Addresses,
		Login:          s.Login,
		Map:            home,
		RequestTimeout: s.Timeout,
		Memory:         c.memory,
		OpenFiles:      quota.OpenFiles(),
		Log:            log,
		ShutdownDelay:  c.shutdownDelay,
		SkipDelay:      secondSignal,
		Supervisor:     daemon.SupervisorFromEnv(),
		StrictReads:    c.strictReads,
		IsLocal:        clusterclient.IsLocal,
		SharedMemory:   invalidation.SystemV{},
		Uptime:         daemon.Uptime,
	}
	if s.LoginFile != "" && s.MonitorFlag == "" { // Saved addresses must not override --monitor.
		o.StateDir = settings.StateDir
	}
	return proxy.Run(ctx, sockets, o)
}

// signalsAfter relays SIGINT and SIGTERM from when ctx is done until stop is called. It thus omits the signal that
// canceled ctx.
func signalsAfter(ctx context.Context) (_ <-chan os.Signal, stop func()) {
	signals := make(chan os.Signal, 1)
	subscribed := make(chan struct{})
	cancel := context.AfterFunc(ctx, func() {
		signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
		close(subscribed)
	})

	return signals, func() {
		if !cancel() {
			<-subscribed
			signal.Stop(signals)
		}
	}
}

// describeProxy returns the addresses to paste into an application's configuration.
func describeProxy(sockets *proxy.Sockets, home string) string {
	var text strings.Builder
	line := func(label, value string) { fmt.Fprintf(&text, "%-9s %s\n", label+":", value) }

	for _, s := range sockets.Clients {
		if s.IsAlias {
			continue
		}
		if s.IsUnix() {
			line("HTTP", "curl --unix-socket "+shellescape.Quote(s.Address)+" http://localhost/v1/kv")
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
