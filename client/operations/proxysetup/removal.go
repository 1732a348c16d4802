package proxysetup

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/safepath"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/sys/systemd"
	"understudy.example/pkg/transport/wire"
)

// deadManSwitch is the cron job that docs/monitoring.md has the operator create.
const deadManSwitch = "/etc/cron.d/understudy"

// Remove stops an installed proxy and deletes its files. It revokes the proxy's user if that provably belongs to this
// machine, and keeps the map. It can be rerun after an interruption.
func Remove(ctx context.Context, m host.Machine, name string, out io.Writer) error {
	p, err := openProxy(m, name, out)
	if err != nil {
		return err
	}
	defer p.close()

	// This comes first, because the node vouches only for a proxy that is still installed.
	if err := p.revokeUser(ctx); err != nil {
		return fmt.Errorf("proxy %s was not removed, because revoking its user failed: %w", name, err)
	}
	if p.hasRelay() {
		p.Printf("a Compose project may still have the relay in its override, and the relay's container may still run: " +
			"if so, remove both as in /usr/share/understudy/docs/replace-redis.md#go-back-to-redis-in-compose")
	}

	// That job discards its errors, so the operator would learn of them only from a false alarm.
	if job, _ := host.ReadOptional(m.Root(), deadManSwitch); strings.Contains(job, p.instance.ConfigFile("redis.env")) {
		p.Printf("warning: the dead man's switch in %s checks this proxy, and will raise an alarm: "+
			"name another proxy there, or delete the file and its check", deadManSwitch)
	}

	if err := p.service().Stop(ctx); err != nil {
		return err
	}
	if err := p.deleteFiles(ctx); err != nil {
		return err
	}

	// Only the deleted files recorded which map that is.
	p.Printf("removed proxy %s. Its data stays in map %s", name, p.mapName())
	if p.mapName() != p.Name {
		p.Printf("to find that data again, install the proxy with --map %s", p.mapName())
	}
	return nil
}

// revokeUser removes the proxy's user, or else tells the operator how to.
func (p *session) revokeUser(ctx context.Context) error {
	p.Login = p.draftLogin()
	if p.installed == nil {
		p.Login.User = p.machineUser()
	}
	keep := func() error {
		p.Printf("kept user %[1]s, because another machine may use it. "+
			"If none does, run understudy user remove %[1]s on a cluster machine", p.Login.User)
		return nil
	}

	status, err := p.refreshLogin(ctx)
	switch {
	case err != nil && (ctx.Err() != nil || p.installed == nil):
		return ctx.Err()
	case err != nil: // This host is outside the cluster, or cannot reach it.
		return keep()
	}
	client := p.member.Client()
	defer client.Close()

	users, err := client.Users(ctx)
	if err != nil || !slices.ContainsFunc(users.Users, func(u wire.UserStatus) bool { return u.Name == p.Login.User }) {
		return err
	}
	if !p.ownsUser(ctx, status) {
		return keep()
	}

	path := wire.PathUsers + "/" + p.Login.User
	if _, err := admin.Send[wire.UserResponse](ctx, client, http.MethodDelete, path, nil); err != nil {
		return err
	}
	p.Printf("revoked user %s", p.Login.User)
	return nil
}

// ownsUser reports whether the node that the proxy's user is named after runs on this machine. A clone has the same files
// as its original, so only the boot ID can prove that. The request goes to the registered address, because at a local one
// the clone's own node could respond.
func (p *session) ownsUser(ctx context.Context, status wire.Cluster) bool {
	address, isReachable := p.member.NodeAddress(status)
	if p.installed == nil || p.Login.User != p.machineUser() || !isReachable {
		return false
	}

	client, err := p.loginClient(address)
	if err != nil {
		return false
	}
	defer client.Close()

	reported, err := admin.Send[wire.ProxyHost](ctx, client, http.MethodGet, wire.PathProxyHost, nil)
	return err == nil && reported.BootID != "" && reported.BootID == systemd.Root(p.machine.Root()).BootID()
}

// deleteFiles deletes everything that the installer, systemd and the stopped proxy have created for the instance.
func (p *session) deleteFiles(ctx context.Context) error {
	// A rerun finds the instance by this directory, so it must exist until the end.
	if err := p.changes.MkdirParent(p.changes.Path(p.instance.ConfigFile("login"))); err != nil {
		return err
	}

	root, configDir := systemd.Root(p.machine.Root()), proxyunit.ConfigRoot+string(p.instance)
	if err := envfile.Forget(root, configDir); err != nil {
		return err
	}

	names := []string{p.instance.StateDir(), p.instance.PrivateDir(), p.instance.RelayDir(), p.installMarker()}
	address := proxyunit.Installed(root)[p.instance].Address
	if info, err := os.Lstat(p.changes.Path(address)); err == nil && info.Mode()&fs.ModeSocket != 0 {
		names = append(names, address)
	}
	for _, unit := range []string{p.instance.Service(), p.instance.Socket()} {
		_ = p.changes.Systemctl(ctx, "reset-failed", unit) // This fails if systemd has already forgotten the unit.
		names = append(names, "/etc/systemd/system/"+unit+".d", "/etc/systemd/system.control/"+unit+".d")
	}
	for _, name := range names {
		if err := removeTree(p.changes.Path(name)); err != nil {
			return err
		}
	}

	if err := p.changes.Systemctl(ctx, "daemon-reload"); err != nil {
		return err
	}
	return removeTree(p.changes.Path(configDir))
}

// removeTree removes name and its contents, if it exists. It removes links without following them.
func removeTree(name string) error {
	parent, err := safepath.OpenDir(filepath.Dir(name))
	if err != nil {
		return disk.IgnoreMissing(err)
	}
	defer parent.Close()
	return parent.RemoveAll(filepath.Base(name))
}
