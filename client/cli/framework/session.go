package framework

import (
	"context"
	"sync"

	"understudy.example/client/internal/admin"
	"understudy.example/pkg/transport/secure"
)

// Session is what every command runs with. Login and Monitors are nil if the command's route is [NoLogin].
type Session struct {
	Process
	GlobalFlags
	Login    *secure.Login
	Monitors *admin.Client
}

// unreachableAdvice returns the remedy for a command that reaches no server. The nodes may still be serving.
func unreachableAdvice(r Route) string {
	if r == ToMonitors {
		return "if only the monitor is down, restart it, because this command needs one. Otherwise, " + admin.DefaultAdvice
	}
	return "if only the monitor is down, pass a node's address, such as --monitor 127.0.0.1:8081 in the local cluster. " +
		"Otherwise, " + admin.DefaultAdvice
}

// runWithCluster authenticates and runs a command that needs the cluster.
func (p Process) runWithCluster(ctx context.Context, inv *Invocation) error {
	g := inv.Globals
	if err := g.LoadMachineSettings(p.Machine, p.Env, inv.Spec.Route); err != nil {
		return err
	}
	if g.advice == "" {
		g.advice = unreachableAdvice(inv.Spec.Route)
	}

	login, err := p.NewLogin(g.credentials(), p.WarningLog())
	if err != nil {
		return err
	}
	if g.needsTLS && !login.UsesTLS() {
		return UsageError("an https address requires a login: pass --login, --user or --secret-file")
	}

	// A login file also supplies the addresses, and may select a map.
	if file := login.File(); file != nil {
		switch {
		case g.MonitorFlag != "":
		case inv.Spec.Route == ToMonitors:
			g.Addresses = file.Monitors
		default:
			g.Addresses = file.Addresses()
		}
		if name := inv.Spec.MapName; name != nil && *name == "" {
			*name = file.Map
		}
	}

	// A command such as watch can outlive a secret or password, so keep reloading the credential files.
	var wg sync.WaitGroup
	defer wg.Wait()
	reloadCtx, stopReloading := context.WithCancel(ctx)
	defer stopReloading()
	wg.Go(func() { login.Run(reloadCtx) })

	monitors := admin.New(admin.Options{
		Monitors:      g.Addresses,
		Timeout:       g.Timeout,
		Dial:          login.Dial,
		Authorization: login.Authorization,
		Notify:        p.Notify,
		Advice:        g.advice,
	})
	defer monitors.Close()

	return inv.Command.Run(ctx, Session{Process: p, GlobalFlags: g, Login: login, Monitors: monitors})
}

// IgnoreInterrupt returns err, or nil after Ctrl-C, which is how watch and cluster events --follow normally exit.
func IgnoreInterrupt(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}
