package proxy

import (
	"context"
	"net"
	"time"

	"understudy.example/pkg/daemon"
)

// notifySupervisor reports readiness, and feeds the watchdog while the proxy responds at address, in a goroutine of
// servers. Call stop before closing that socket, because a probe left in systemd's queue would start the proxy again.
func (p *proxy) notifySupervisor(servers *daemon.Group, address net.Addr) (stop func()) {
	network := daemon.Network{DialNew: func(ctx context.Context, _, target string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, address.Network(), target)
	}}

	ctx, cancel := context.WithCancel(servers.Context())
	servers.Go("supervisor", func(context.Context) error {
		// The proxy's /readyz would send a request to the cluster.
		return p.Supervisor.Run(ctx, network, address.String(), "/livez", p.Log)
	})
	return cancel
}

// delayShutdown waits for the shutdown delay, unless it is skipped or ctx is done. It cannot return early when no
// connection is open, because a stopping application may still open one to release its locks.
func (p *proxy) delayShutdown(ctx context.Context) {
	if p.ShutdownDelay == 0 {
		return
	}

	p.Log.Info().Stringer("delay", p.ShutdownDelay).Msg("delaying shutdown: send the signal again to stop now")
	select {
	case <-time.After(p.ShutdownDelay):
	case <-p.SkipDelay:
	case <-ctx.Done():
	}
}
