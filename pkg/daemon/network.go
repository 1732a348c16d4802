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
	// probeTimeout bounds [Network.Reaches]. Its callers probe once a second, so it is a little shorter than that.
	probeTimeout = 990 * time.Millisecond
	// maxProbeResponse bounds how many bytes of the answer a probe reads.
	maxProbeResponse = 4096
)

// Network is a daemon's access to the network: TCP in production, an in-memory network in
// tests. The functions may be called concurrently.
type Network struct {
	Listen func(ctx context.Context, address string) (net.Listener, error)
	Dial   func(ctx context.Context, network, address string) (net.Conn, error)
	// DialNew is like Dial, but never returns a spare connection that was opened earlier. [Encryption.Open] sets it.
	DialNew func(ctx context.Context, network, address string) (net.Conn, error)
	// Learn resolves an address in the background, so that a later Dial does not wait for the resolver.
	Learn func(address string)
	// Known reports whether host is the IP address of a host that was passed to Learn. Such hosts are members of the
	// cluster, and their TLS handshakes do not queue behind those of clients. It may be nil.
	Known func(host string) bool
}

// TCP returns the machine's real network. Its Dial has no timeout but that of the context. It depends on the resolver
// only for names that were never resolved.
func TCP() Network {
	d := dialer.TCP()
	return Network{Listen: listenTCP, Dial: d.Dial, Learn: d.Learn, Known: d.Known}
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

// Reaches reports whether the process at address answers a request for /livez on a new connection, with any status. An
// existing or spare connection would prove too little: it can keep working while a firewall or a full connection table
// refuses new ones.
func (n Network) Reaches(ctx context.Context, address string) bool {
	return n.ReachesNode(ctx, address, protocol.Settings{})
}

// ReachesNode is [Network.Reaches] for a monitor, which may be far from the nodes. It waits longer if the heartbeat
// expiry is long.
func (n Network) ReachesNode(ctx context.Context, address string, settings protocol.Settings) bool {
	return n.probe(ctx, address, "/livez", settings.RequestTimeout(probeTimeout))
}

// probe requests path on a new connection, and reports whether any answer arrived within the timeout.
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
	// Read the whole answer. Closing with unread data would reset the connection at the other end.
	response, _ := io.ReadAll(io.LimitReader(conn, maxProbeResponse))
	return len(response) > 0
}

// withoutEncryption returns n for a process that has no secret. Its listeners log attempts to connect with TLS.
func (n Network) withoutEncryption(log zerolog.Logger) Network {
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

// withEncryption returns a network that encrypts the connections of n with keys.
func (n Network) withEncryption(keys *secure.Keys) Network {
	listen := n.Listen
	n.Listen = func(ctx context.Context, address string) (net.Listener, error) {
		ln, err := listen(ctx, address)
		if err != nil {
			return nil, err
		}
		return keys.Listen(ln, n.Known), nil
	}
	n.Dial, n.DialNew = keys.Dial, keys.DialNew
	return n
}

// CheckAddress returns an error if other processes could not connect to address. The error begins with name, which is
// the name of the flag.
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

// checkAdvertise returns an error if other processes could not connect to this one. They use the address of
// --advertise, or that of --listen if advertise is empty.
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

// isWildcard reports whether host stands for all addresses of the machine.
func isWildcard(host string) bool {
	ip := net.ParseIP(host)
	return host == "" || (ip != nil && ip.IsUnspecified())
}

// CheckListen returns an error if address is not of the form host:port. Unless allowRemote is true, it also refuses
// every address but a loopback one.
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

// isLoopback reports whether host is a loopback address or localhost. It does not ask the resolver, which may be slow
// or wrong.
func isLoopback(host string) bool {
	if host == "localhost" {
		return true
	}
	ip := net.ParseIP(host)
	return ip != nil && ip.IsLoopback()
}
