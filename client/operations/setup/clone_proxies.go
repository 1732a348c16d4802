package setup

import (
	"context"
	"os"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/disk"
)

// retireProxies stops and disables a clone's proxies, and archives their logins so that none can start again.
//
// It asks about those that have clients, because the original may be a server to which only the node has moved, while the
// application has stayed on this machine.
func (s *session) retireProxies(ctx context.Context, o Options, archive string) error {
	var retired []host.Proxy
	for _, instance := range host.InstalledProxies(s.machine) {
		p := host.Proxy{Machine: s.machine, Instance: instance}
		mayStop, err := mayRetire(ctx, p, o)
		if err != nil {
			return err
		}
		if !mayStop {
			s.Printf("keeping proxy %s. Before it restarts, give it a login of its own, "+
				"as in /usr/share/understudy/docs/proxy.md#hosts-outside-the-cluster", p.Name())
			continue
		}
		retired = append(retired, p)
	}

	for _, p := range retired {
		if err := p.Stop(ctx); err != nil {
			return err
		}

		name := p.Name() // It comes from the login.
		login := s.changes.Path(p.Instance.ConfigFile("login"))
		if err := os.Rename(login, login+"."+archive); disk.IgnoreMissing(err) != nil {
			return err
		}
		s.Printf("stopped and disabled proxy %s and archived its login, because it served the original's data", name)
	}
	return nil
}

// mayRetire reports whether [session.retireProxies] may stop the proxy.
func mayRetire(ctx context.Context, p host.Proxy, o Options) (bool, error) {
	switch {
	case o.KeepProxies:
		return false, nil
	case !p.IsRunning(ctx) || !p.Probe(ctx).HasClients:
		return true, nil
	case o.MayStopProxy == nil:
		return false, host.Reject("proxy %s has clients, but this machine's node runs on another machine. Nothing was changed. "+
			"On a clone, add --proxies stop. If the node has moved and the application stays here, add --proxies keep", p.Name())
	}
	return o.MayStopProxy(p.Name())
}

// restartFailingProxies restarts the machine's proxies that cannot read their map, after its node has joined.
//
// A server may have been moved by copying it. A proxy that started on the copy while the original still ran has taken this
// machine for a clone. It opens no connection to the cluster, so it would never learn the node's new address.
func (s *session) restartFailingProxies(ctx context.Context) {
	for _, instance := range host.InstalledProxies(s.machine) {
		p := host.Proxy{Machine: s.machine, Instance: instance}
		if !p.IsRunning(ctx) || p.Probe(ctx).IsReady {
			continue
		}

		if err := s.changes.Systemctl(ctx, "restart", instance.Service()); err != nil {
			s.Printf("warning: %v", err)
		} else {
			s.Printf("restarted %s, because it could not read its map", instance.Service())
		}
	}
}
