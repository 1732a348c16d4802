package proxysetup

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/safepath"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/sys/wake"
)

func dropIn(unit, name string) string { return "/etc/systemd/system/" + unit + ".d/" + name + ".conf" }

func (p *session) installMarker() string {
	return "/run/understudy-proxy-" + string(p.instance) + ".installing"
}

// start writes the files and starts the units.
func (p *session) start(ctx context.Context) error {
	// Prepare the rollback first, because any client can start the service while its files change.
	if err := p.changes.Remember(ctx, p.instance.Socket(), p.instance.Service()); err != nil {
		return err
	}
	p.changes.ForgetOnUndo(p.instance.Service(), proxyunit.ConfigRoot+string(p.instance))
	p.removePasswordOnUndo()

	// If the command is killed, the marker tells the next run that the units may be older than their files.
	marker := p.installMarker()
	wasKilled := host.Exists(p.machine.Root(), marker)
	if err := p.changes.WriteFile(marker, "", 0o600); err != nil {
		return err
	}

	// The socket comes first, because a rerun keeps the addresses of an instance that has a login.
	moved, err := p.writeSocket()
	if err != nil {
		return err
	}
	reconfigured, err := p.writeFlags()
	if err != nil {
		return err
	}
	if err := p.writeLogin(ctx); err != nil {
		return err
	}
	relayAdded, relayChanged, err := p.writeRelay(ctx)
	if err != nil {
		return err
	}

	restartSocket := moved || relayAdded || wasKilled
	restartService := reconfigured || relayChanged || p.hasNewMap() || p.access.addUser || p.isFailing
	if err := p.startUnits(ctx, restartSocket, restartService); err != nil {
		return err
	}
	return os.Remove(p.changes.Path(marker))
}

func (p *session) startUnits(ctx context.Context, restartSocket, restartService bool) error {
	if err := p.changes.Systemctl(ctx, "daemon-reload"); err != nil {
		return err
	}
	if err := p.changes.Start(ctx, p.instance.Socket(), restartSocket); err != nil {
		return err
	}
	return p.changes.Start(ctx, p.instance.Service(), restartSocket || restartService)
}

func (p *session) writeSocket() (changed bool, err error) {
	if p.addresses == nil {
		return false, nil
	}
	text := "[Socket]\nListenStream=\nListenStream=" + strings.Join(p.addresses, "\nListenStream=") + "\n"
	return p.update(dropIn(p.instance.Socket(), "listen"), text, 0o644)
}

func (p *session) writeFlags() (changed bool, err error) {
	if p.Memory != 0 {
		text := fmt.Sprintf("[Service]\nMemoryMax=%d\n", 2*p.Memory)
		if _, err := p.update(dropIn(p.instance.Service(), "memory"), text, 0o644); err != nil {
			return false, err
		}
	}

	if p.env == "" {
		return false, nil
	}
	return p.update(p.instance.ConfigFile("proxy.env"), string(p.env), 0o644)
}

// writeLogin installs the login. If it replaces one that was just revoked, a rollback keeps it for the running proxy.
func (p *session) writeLogin(ctx context.Context) error {
	write := func() error { return p.writeCredential(ctx, "login", string(p.Login.Text())) }
	if p.access.removeUser && p.service().IsRunning(ctx) {
		return p.changes.Permanently(write)
	}
	return write()
}

// writeCredential updates a file in the instance's directory that only root and the proxy may read.
func (p *session) writeCredential(ctx context.Context, base, text string) error {
	name := p.instance.ConfigFile(base)
	if _, err := p.update(name, text, 0o600); err != nil {
		return err
	}
	if _, err := p.machine.Run(ctx, "chgrp", proxyunit.Group, p.changes.Path(name)); err != nil {
		return err
	}
	return os.Chmod(p.changes.Path(name), 0o640)
}

// update writes a file unless it already contains text.
func (p *session) update(name, text string, mode fs.FileMode) (changed bool, err error) {
	if old, err := safepath.ReadFile(p.changes.Path(name)); err == nil && string(old) == text {
		return false, nil
	}
	return true, p.changes.WriteFile(name, text, mode)
}

// awaitReady waits until the proxy can read its map, and returns the address of its first socket.
func (p *session) awaitReady(ctx context.Context) (string, error) {
	addresses, err := p.service().Addresses(ctx)
	if err != nil {
		return "", err
	}
	address := addresses[0]

	ctx, cancel := context.WithTimeout(ctx, proxyTimeout)
	defer cancel()
	for {
		err := admin.CheckProxy(ctx, p.machine.Dial, address)
		if err == nil {
			return address, nil
		}

		if wake.Sleep(ctx, 100*time.Millisecond) != nil {
			return "", host.Unavailable("%v: see journalctl -u %s", err, p.instance.Service())
		}
	}
}
