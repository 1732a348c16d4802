package cli

import (
	"context"
	"sync"

	"understudy.example/client/internal/admin"
	"understudy.example/pkg/transport/secure"
)

// session is what every command runs with. login and monitors are nil if the command's route is [noLogin].
type session struct {
	Process
	globalFlags
	login    *secure.Login
	monitors *admin.Client
}

// runWithCluster authenticates and runs a command that needs the cluster.
func (p Process) runWithCluster(ctx context.Context, inv *invocation) error {
	g := inv.globals
	if err := g.loadMachineSettings(p.Machine, p.Env, inv.spec.route); err != nil {
		return err
	}

	login, err := g.newLogin(p.warningLog())
	if err != nil {
		return err
	}
	if g.needsTLS && !login.UsesTLS() {
		return usageError("an https address requires a login: pass --login, --user or --secret-file")
	}

	// A login file also supplies the addresses, and may select a map.
	if file := login.File(); file != nil {
		switch {
		case g.monitorFlag != "":
		case inv.spec.route == toMonitors:
			g.addresses = file.Monitors
		default:
			g.addresses = file.Addresses()
		}
		if name := inv.spec.mapName; name != nil && *name == "" {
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
		Monitors:      g.addresses,
		Timeout:       g.timeout,
		Dial:          login.Dial,
		Authorization: login.Authorization,
		Notify:        p.notify,
		Advice:        g.advice,
	})
	defer monitors.Close()

	return inv.command.run(ctx, session{Process: p, globalFlags: g, login: login, monitors: monitors})
}

// ignoreInterrupt returns err, or nil after Ctrl-C, which is how watch and cluster events --follow normally exit.
func ignoreInterrupt(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}
