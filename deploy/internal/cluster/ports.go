package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
)

// monitorPortStep is the spacing between monitor ports. Nodes use the ports between the first two monitors.
const monitorPortStep = 10

// assignAddresses chooses each process's host:port. Monitors use Port, Port+10, ..., and nodes use Port+1, Port+2, ....
// If Port is 0, random free ports are used. It fails if a port is in use.
func assignAddresses(ctx context.Context, opts Options) (monitors, nodes []string, err error) {
	if opts.Hosts != nil {
		monitors, nodes = opts.hostAddresses()
		return monitors, nodes, nil
	}
	if opts.Port == 0 {
		all, err := FreeAddresses(ctx, opts.Monitors+opts.Nodes)
		if err != nil {
			return nil, nil, err
		}
		return all[:opts.Monitors], all[opts.Monitors:], nil
	}
	for i := range opts.Monitors {
		monitors = append(monitors, loopback(opts.Port+i*monitorPortStep))
	}
	for i := range opts.Nodes {
		nodes = append(nodes, loopback(opts.Port+1+i))
	}
	for _, address := range slices.Concat(monitors, nodes) {
		if err := checkFree(ctx, address); err != nil {
			return nil, nil, err
		}
	}
	return monitors, nodes, nil
}

// hostAddresses returns the addresses that [Options.Hosts] assigns.
func (o *Options) hostAddresses() (monitors, nodes []string) {
	for i := range o.Monitors {
		monitors = append(monitors, o.Hosts.Address(monitorName(i)))
	}
	for i := range o.Nodes {
		nodes = append(nodes, o.Hosts.Address(nodeName(i)))
	}
	return monitors, nodes
}

func loopback(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }

func checkFree(ctx context.Context, address string) error {
	ln, err := listen(ctx, address)
	if err != nil {
		return err
	}
	return ln.Close()
}

// listen listens on a loopback address. If the port is in use, the error suggests a remedy.
func listen(ctx context.Context, address string) (net.Listener, error) {
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", address)
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		_, port, _ := net.SplitHostPort(address) // built by loopback, so always valid
		return nil, fmt.Errorf("port %s is in use: stop the process listening on it, or use other ports, such as -port 9900", port)
	case err != nil:
		return nil, fmt.Errorf("listen on %s: %w", address, err)
	}
	return ln, nil
}

// Free ports are chosen below the ephemeral range. Otherwise an outgoing connection could take a killed process's port
// and prevent it from restarting.
const firstFreePort, lastFreePort = 10_000, 30_000

// A process tries all ports in a random order before it repeats one. Otherwise two parallel tests could choose the same
// port before either has bound it.
var (
	portOrder  = sync.OnceValue(func() []int { return rand.Perm(lastFreePort - firstFreePort) })
	portsTried atomic.Int32
)

func nextPort() int {
	order := portOrder()
	return firstFreePort + order[int(portsTried.Add(1))%len(order)]
}

// FreeAddresses returns n distinct free loopback addresses as host:port. The ports are not reserved: if another program
// binds one first, the intended process exits with an error.
func FreeAddresses(ctx context.Context, n int) ([]string, error) {
	var addresses []string
	for range 100 * n {
		address := loopback(nextPort())
		if slices.Contains(addresses, address) || checkFree(ctx, address) != nil {
			continue
		}
		addresses = append(addresses, address)
		if len(addresses) == n {
			return addresses, nil
		}
	}
	return nil, fmt.Errorf("find %d free ports from %d to %d: too many are in use", n, firstFreePort, lastFreePort)
}
