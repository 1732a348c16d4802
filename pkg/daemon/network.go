package daemon

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"syscall"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/dialer"
)

// Network is a daemon's access to the network: TCP in production, an in-memory network in
// tests. The functions may be called concurrently.
type Network struct {
	Listen func(ctx context.Context, address string) (net.Listener, error)
	Dial   func(ctx context.Context, network, address string) (net.Conn, error)
	// DialNew is Dial, but never returns a connection that was made before. [Encryption.Open]
	// sets it.
	DialNew func(ctx context.Context, network, address string) (net.Conn, error)
	// Learn resolves an address before its first use. It does not block.
	Learn func(address string)
	// Known returns true for the hosts of learnt addresses. May be nil.
	Known func(host string) bool
}

// TCP returns the machine's network. Dial is bounded by its context. It depends on the resolver
// only for names that were never resolved.
func TCP() Network {
	d := dialer.TCP()
	return Network{Listen: listenTCP, Dial: d.Dial, Learn: d.Learn, Known: d.Known}
}

func listenTCP(ctx context.Context, address string) (net.Listener, error) {
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", address)
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return nil, fmt.Errorf("address %s is in use: stop the other process or choose another with -listen", address)
	case err != nil:
		return nil, fmt.Errorf("listen on %s: %w", address, err)
	}
	return ln, nil
}

// CheckAddress returns an error if other processes could not use the address. name is the
// flag's name for the error.
func CheckAddress(name, address string) error {
	host, port, err := net.SplitHostPort(address)
	switch {
	case err != nil || host == "":
		return fmt.Errorf("%s: %q is not of the form host:port, for example 127.0.0.1:8080", name, address)
	case isEvery(host):
		return fmt.Errorf("%s: %s stands for all addresses of a machine: use one that other machines can reach", name, address)
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return fmt.Errorf("%s: port %q of %q is not a number from 1 to 65535", name, port, address)
	}
	if err := protocol.CheckAddress(address); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

// checkAdvertise returns an error if other processes could not reach this one: by the address
// of -advertise or, if it is empty, that of -listen.
func checkAdvertise(advertise, listen string) error {
	if advertise != "" {
		return CheckAddress("-advertise", advertise)
	}
	host, port, err := net.SplitHostPort(listen)
	if err == nil && isEvery(host) {
		return fmt.Errorf("-listen %s stands for all addresses of this machine: add -advertise HOST:%s with the one that other machines can reach", listen, port)
	}
	return nil
}

// isEvery returns true for a host that stands for all addresses of the machine.
func isEvery(host string) bool {
	ip := net.ParseIP(host)
	return host == "" || ip != nil && ip.IsUnspecified()
}

// CheckListen refuses an address that other machines can reach, unless that is allowed.
func CheckListen(address string, allowed bool) error {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return fmt.Errorf("-listen %q is not of the form host:port, for example 127.0.0.1:8080", address)
	}
	if _, err := strconv.ParseUint(port, 10, 16); err != nil {
		return fmt.Errorf("-listen %q: port %q is not a number from 0 to 65535", address, port)
	}
	if allowed || isLoopback(host) {
		return nil
	}
	return fmt.Errorf("-listen %s would accept requests from any machine without encryption: add -secret-file, or use a loopback address such as 127.0.0.1:%s, or allow it with -insecure", address, port)
}

// isLoopback accepts the name localhost without a resolver, which may be slow or wrong.
func isLoopback(host string) bool {
	if host == "localhost" {
		return true
	}
	ip := net.ParseIP(host)
	return ip != nil && ip.IsLoopback()
}
