package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"syscall"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/dialer"
	"understudy.example/pkg/transport/secure"
)

// reachWithin bounds the answer of [Network.Reaches]. It is a little less than the interval of
// these questions, so that the next one is not late.
const reachWithin = 990 * time.Millisecond

// maxReached bounds what is read of an answer, in bytes.
const maxReached = 4096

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

// Reaches asks the process at an address for /livez on a new connection, and returns true if
// there was any answer. Connections that are in use, or kept ready, can go on while a firewall or
// a full table refuses new ones.
func (n Network) Reaches(ctx context.Context, address string) bool {
	return n.ask(ctx, address, "/livez", reachWithin)
}

// ask asks for a path on a new connection, and returns true if there was any answer in time.
func (n Network) ask(ctx context.Context, address, path string, within time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	conn, err := n.DialNew(ctx, "tcp", address)
	if err != nil {
		return false
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })() // ends reads and writes
	if _, err := io.WriteString(conn, "GET "+path+" HTTP/1.1\r\nHost: "+access.MemberHost+"\r\nConnection: close\r\n\r\n"); err != nil {
		return false
	}
	// The whole answer is read, so that the other side closes the connection in order.
	answer, _ := io.ReadAll(io.LimitReader(conn, maxReached))
	return len(answer) > 0
}

// plain is n for a process without a secret.
func (n Network) plain(log zerolog.Logger) Network {
	listen := n.Listen
	n.Listen = func(ctx context.Context, address string) (net.Listener, error) {
		ln, err := listen(ctx, address)
		if err != nil {
			return nil, err
		}
		return secure.ListenPlain(ln, log), nil
	}
	return n
}

// secured is n with encryption.
func (n Network) secured(keys *secure.Keys) Network {
	listen := n.Listen
	n.Listen = func(ctx context.Context, address string) (net.Listener, error) {
		ln, err := listen(ctx, address)
		if err != nil {
			return nil, err
		}
		return keys.Listen(ln, n.Known, quota.OpenFiles()/8), nil
	}
	n.Dial, n.DialNew = keys.Dial, keys.DialNew
	return n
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
