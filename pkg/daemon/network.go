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
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/dialer"
	"understudy.example/pkg/transport/secure"
)

const (
	// probeTimeout is the timeout for [Network.CanReach], just under its callers' one-second probe interval.
	probeTimeout = 990 * time.Millisecond
	// maxProbeResponse limits how many response bytes a probe reads.
	maxProbeResponse = 4096
)

// Network abstracts a daemon's networking: TCP in production, in-memory in tests. Its functions are safe for concurrent
// use.
type Network struct {
	Listen func(ctx context.Context, address string) (net.Listener, error)
	Dial   func(ctx context.Context, network, address string) (net.Conn, error)
	// DialNew is like Dial but never returns a pre-opened connection. It is set by [Encryption.Open].
	DialNew func(ctx context.Context, network, address string) (net.Conn, error)
	// Preresolve resolves an address in the background, so that a later Dial does not block on DNS.
	Preresolve func(address string)
	// IsMemberHost, if not nil, reports whether host is the IP address of a host passed to Preresolve. Such hosts are
	// cluster members, whose TLS handshakes do not queue behind those of clients.
	IsMemberHost func(host string) bool

	// dialTCP is Dial without encryption. It is set by [Encryption.Open].
	dialTCP func(ctx context.Context, network, address string) (net.Conn, error)
}

// TCP returns the real network. Its Dial is limited only by the context, and depends on DNS only for names that have
// never been resolved.
func TCP() Network {
	d := dialer.TCP()
	return Network{Listen: listenTCP, Dial: d.Dial, Preresolve: d.Prefetch, IsMemberHost: d.IsPrefetched}
}

func listenTCP(ctx context.Context, address string) (net.Listener, error) {
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", address)
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return nil, fmt.Errorf("address %s is in use: stop the other process or choose another with --listen", address)
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return nil, fmt.Errorf("listen on %s: address not available on this machine: if it has changed, correct --listen, "+
			"or run understudy join on a node's machine, or understudy init --listen IP on the monitor's", address)
	case err != nil:
		return nil, fmt.Errorf("listen on %s: %w", address, err)
	}
	return ln, nil
}

// CanReach reports whether the process at address responds to /livez, with any status, on a new connection. An existing
// or pre-opened connection proves too little, because it can keep working while a firewall or a full connection table
// blocks new ones.
func (n Network) CanReach(ctx context.Context, address string) bool {
	return n.CanReachNode(ctx, address, protocol.Settings{})
}

// CanReachNode is [Network.CanReach] for a monitor, which may be far from the nodes. Its timeout grows with the heartbeat
// expiry.
func (n Network) CanReachNode(ctx context.Context, address string, settings protocol.Settings) bool {
	return n.probe(ctx, address, "/livez", settings.RPCTimeout(probeTimeout))
}

// probe requests path on a new connection and reports whether any response arrived within timeout.
func (n Network) probe(ctx context.Context, address, path string, timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	conn, err := n.DialNew(ctx, "tcp", address)
	if err != nil {
		return false
	}
	defer conn.Close()
	// A deadline in the past interrupts a pending read or write.
	stop := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })
	defer stop()
	request := "GET " + path + " HTTP/1.1\r\nHost: " + access.MemberHost + "\r\nConnection: close\r\n\r\n"
	if _, err := io.WriteString(conn, request); err != nil {
		return false
	}
	// Drain the response, because closing with unread data would reset the connection.
	response, _ := io.ReadAll(io.LimitReader(conn, maxProbeResponse))
	return len(response) > 0
}

// withoutEncryption adapts n for a process without a secret. Its listeners log TLS connection attempts.
func (n Network) withoutEncryption(log zerolog.Logger) Network {
	return n.wrapListeners(func(ln net.Listener) net.Listener { return secure.ListenPlain(ln, log) })
}

// withEncryption wraps n's connections in TLS using keys.
func (n Network) withEncryption(keys *secure.Keys) Network {
	n.Dial, n.DialNew = keys.Dial, keys.DialNew
	return n.wrapListeners(func(ln net.Listener) net.Listener { return keys.Listen(ln, n.IsMemberHost) })
}

// wrapListeners returns a network that applies wrap to each of n's listeners.
func (n Network) wrapListeners(wrap func(net.Listener) net.Listener) Network {
	listen := n.Listen
	n.Listen = func(ctx context.Context, address string) (net.Listener, error) {
		ln, err := listen(ctx, address)
		if err != nil {
			return nil, err
		}
		return wrap(ln), nil
	}
	return n
}

// CheckAddress returns an error, prefixed with the flag name, if other processes could not dial address.
func CheckAddress(name, address string) error {
	host, port, err := net.SplitHostPort(address)
	switch {
	case err != nil || host == "":
		return fmt.Errorf("%s: %q is not of the form host:port, for example 127.0.0.1:8080", name, address)
	case isWildcard(host):
		return fmt.Errorf("%s: %s is a wildcard address: use one that other machines can reach", name, address)
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return fmt.Errorf("%s: port %q of %q is not a number from 1 to 65535", name, port, address)
	}
	if err := protocol.CheckAddress(address); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

// checkAdvertise returns an error if other processes could not dial this one at advertise or, if that is empty, at
// listen.
func checkAdvertise(advertise, listen string) error {
	if advertise != "" {
		return CheckAddress("--advertise", advertise)
	}
	host, port, err := net.SplitHostPort(listen)
	if err == nil && isWildcard(host) {
		return fmt.Errorf("--listen %s is a wildcard address: add --advertise HOST:%s with an address that other machines can reach", listen, port)
	}
	return nil
}

// isWildcard reports whether host is empty or an unspecified address.
func isWildcard(host string) bool {
	ip := net.ParseIP(host)
	return host == "" || (ip != nil && ip.IsUnspecified())
}

// CheckListen returns an error if address is not of the form host:port or, unless allowRemote is set, is not a loopback
// address.
func CheckListen(address string, allowRemote bool) error {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return fmt.Errorf("--listen %q is not of the form host:port, for example 127.0.0.1:8080", address)
	}
	if _, err := strconv.ParseUint(port, 10, 16); err != nil {
		return fmt.Errorf("--listen %q: port %q is not a number from 0 to 65535", address, port)
	}
	if allowRemote || isLoopback(host) {
		return nil
	}
	return fmt.Errorf("--listen %s would accept requests from any machine without encryption: add --secret-file, or use a loopback address such as 127.0.0.1:%s, or allow it with --insecure", address, port)
}

// isLoopback reports whether host is a loopback address or localhost. It avoids DNS, which may be slow or wrong.
func isLoopback(host string) bool {
	if host == "localhost" {
		return true
	}
	ip := net.ParseIP(host)
	return ip != nil && ip.IsLoopback()
}
