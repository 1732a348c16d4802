package proxysetup

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/transport/addrlist"
)

// The range of derived ports lies below those of Redis Sentinel, Kubernetes' node ports and outgoing connections.
const (
	firstDerivedPort = 20000
	derivedPorts     = 6000
)

// DerivedPort returns a proxy port that depends only on name, so that all machines choose the same one.
func DerivedPort(name string) uint16 {
	return uint16(firstDerivedPort + crc32.ChecksumIEEE([]byte(name))%derivedPorts)
}

// planAddresses chooses the sockets, and returns their addresses before and after the installation.
func (p *session) planAddresses(ctx context.Context) (current, wanted []string, err error) {
	listen := p.Listen
	isNew := !host.Exists(p.machine.Root(), p.instance.ConfigFile("login")) &&
		!host.Exists(p.machine.Root(), dropIn(p.instance.Socket(), "listen"))
	if len(listen) == 0 && isNew && p.Login.Proxy.Port != 0 {
		listen = []string{fmt.Sprintf("localhost:%d", p.Login.Proxy.Port)}
	}
	for _, address := range listen {
		if port, ok := strings.CutPrefix(address, "localhost:"); ok {
			p.addresses = append(p.addresses, "127.0.0.1:"+port, "[::1]:"+port)
		} else {
			p.addresses = append(p.addresses, address)
		}
	}

	// The operator may just have added a drop-in.
	if err := p.changes.Systemctl(ctx, "daemon-reload"); err != nil {
		return nil, nil, err
	}
	current, err = p.service().Addresses(ctx)
	if p.addresses == nil {
		return current, current, err
	}
	return current, p.addresses, err
}

// checkSockets checks that the wanted addresses are free, or held by this instance. There is no fallback to another port,
// because the application's hosts would then need different URLs.
func (p *session) checkSockets(ctx context.Context, wanted, held []string) error {
	for i, address := range wanted {
		if slices.Contains(held, address) {
			continue
		}

		// Leave other errors to systemd, which can also bind Unix sockets and addresses that are not assigned yet.
		ln, err := p.machine.Listen(ctx, address)
		switch {
		case err == nil:
			_ = ln.Close()
		case errors.Is(err, syscall.EADDRNOTAVAIL) && i == 0 && len(held) > 0:
			// The running proxy would be unreachable until awaitReady gives up on this address.
			return host.Reject("%s is not an address of this host: correct it, or put --listen localhost:PORT first", address)
		case errors.Is(err, syscall.EADDRINUSE) && !sharesPort(address, held...):
			return host.Reject("%s is in use by another proxy or program: stop it, "+
				"or add --listen localhost:PORT on all of the application's hosts", address)
		}
	}
	return nil
}

// checkHealthAddress checks that the proxy, which opens that socket itself, could listen on a changed --health-listen.
func (p *session) checkHealthAddress(ctx context.Context, old string, held []string) error {
	address := p.flag("health-listen")
	if address == "" || address == old {
		return nil
	}

	// This command runs as root, so listening would not reveal a privileged port.
	text, _ := os.ReadFile(p.changes.Path("/proc/sys/net/ipv4/ip_unprivileged_port_start"))
	lowest, _ := strconv.Atoi(strings.TrimSpace(string(text))) // 0 if unknown
	if port, _ := strconv.Atoi(addrlist.Port(address)); port != 0 && port < lowest {
		return host.Reject("the service is unprivileged: give --health-listen a port of at least %d", lowest)
	}

	ln, err := p.machine.Listen(ctx, address)
	if err == nil {
		return ln.Close()
	}
	if errors.Is(err, syscall.EADDRINUSE) && (sharesPort(address, old) || sharesPort(address, held...)) {
		return nil
	}
	return host.Reject("%v: choose another address with --health-listen", err)
}

func sharesPort(address string, others ...string) bool {
	return slices.ContainsFunc(others, func(other string) bool { return addrlist.Port(other) == addrlist.Port(address) })
}
