package integration

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"syscall"
	"time"

	"understudy.example/pkg/testkit/memnet"
)

const (
	virtualIP  = "10.0.0.100"
	vipAddress = virtualIP + ":8081"
	// vipPort represents the VIP on each host, because the simulated network has only host names.
	vipPort = ":9081"
)

// lan simulates the VIP state in the kernels of all machines.
type lan struct {
	net *memnet.Net

	mu         sync.Mutex // guards the fields below and those of each kernel
	kernels    map[string]*kernel
	arpCache   string // the client's ARP cache entry
	lastHolder string // host that most recently acquired the VIP
	acquiredAt time.Time
	maxOverlap time.Duration // longest scheduled overlap between two holders
	probes     int
	conflict   bool     // an unrelated machine uses the address
	violations []string // invariant violations
}

// kernel is one host's VIP state, which outlives its processes.
type kernel struct {
	expiresAt time.Time
	accepting bool
	fault     vipFault
}

// vipFault is a fault that prevents a host from using or reaching the VIP.
type vipFault string

const (
	noCarrier    vipFault = "eth1 has no carrier"
	noPermission vipFault = "no permission to set the address"
	noAnnounce   vipFault = "cannot send on eth1"
	filtered     vipFault = "a firewall drops all packets to the address"
)

// isUnreachable reports whether host can neither send nor receive VIP traffic. The caller must hold l.mu.
func (l *lan) isUnreachable(host string) bool {
	k := l.kernels[host]
	return k != nil && (k.fault == noCarrier || k.fault == filtered)
}

// holders returns the hosts that hold the VIP.
func (l *lan) holders() (hosts []string) {
	l.withLock(func() {
		for host := range l.kernels {
			if l.hasVIP(host) {
				hosts = append(hosts, host)
			}
		}
	})
	return hosts
}

func (l *lan) hasVIP(host string) bool {
	return l.kernels[host] != nil && time.Now().Before(l.kernels[host].expiresAt)
}

// isReplaced reports whether another host acquired the VIP long enough ago for host to have been notified.
func (l *lan) isReplaced(host string) (replaced bool) {
	l.withLock(func() { replaced = l.lastHolder != host && time.Since(l.acquiredAt) > 10*time.Millisecond })
	return replaced
}

func (l *lan) withLock(fn func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	fn()
}

// dial connects to the VIP, retrying every second like a kernel. at is the host that the client believes holds the VIP;
// if it is empty, the most recent announcer is used.
func (l *lan) dial(ctx context.Context, addr string) (net.Conn, error) {
	return l.dialFrom(ctx, clientHost, addr)
}

func (l *lan) dialFrom(ctx context.Context, from, addr string) (net.Conn, error) {
	for {
		host, open := addr, false
		l.withLock(func() {
			if addr == "" {
				host = l.arpCache
			}
			open = l.hasVIP(host) && l.kernels[host].accepting && !l.isUnreachable(host) && !l.isUnreachable(from)
		})
		run, cancel := context.WithTimeout(ctx, time.Second)
		if open {
			if conn, err := l.net.Host(from).Dial(run, "tcp", host+vipPort); err == nil || run.Err() == nil {
				cancel()
				return vipConn{conn, l, host}, err
			}
		}
		<-run.Done()
		cancel()
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
}

// vipConn is either end of a connection to the VIP on a host.
type vipConn struct {
	net.Conn
	lan  *lan
	host string
}

func (vipConn) LocalAddr() net.Addr { return memnet.Addr(vipAddress) }

// Write fails if the host no longer holds the VIP. A real connection would hang or be reset by the next holder.
func (c vipConn) Write(b []byte) (int, error) {
	found := false
	c.lan.withLock(func() { found = c.lan.hasVIP(c.host) })
	if !found {
		return 0, syscall.ECONNRESET
	}
	return c.Conn.Write(b)
}

// machine implements [appnode.Machine] for one process on top of its host's kernel.
type machine struct {
	net.Listener
	lan  *lan
	host *memnet.Host
}

// do applies fn to the kernel, unless the process has been killed.
func (m *machine) do(fn func(k *kernel, name string)) error {
	alive, err := m.host.Listen(context.Background(), m.host.Name()+":0")
	if err != nil {
		return err
	}
	m.lan.withLock(func() {
		if m.lan.kernels[m.host.Name()] == nil {
			m.lan.kernels[m.host.Name()] = new(kernel)
		}
		fn(m.lan.kernels[m.host.Name()], m.host.Name())
	})
	return alive.Close()
}

func (m *machine) Listen(ctx context.Context, _ string) (_ net.Listener, err error) {
	m.Listener, err = m.host.Listen(ctx, m.host.Name()+vipPort)
	return m, err
}

func (m *machine) Accept() (net.Conn, error) {
	conn, err := m.Listener.Accept()
	return vipConn{conn, m.lan, m.host.Name()}, err
}

// checkFault returns an error if the host has the given fault.
func (m *machine) checkFault(fault vipFault) (err error) {
	m.lan.withLock(func() {
		if k := m.lan.kernels[m.host.Name()]; k != nil && k.fault == fault {
			err = errors.New(string(fault))
		}
	})
	return err
}

func (m *machine) Prepare() error { return errors.Join(m.checkFault(noPermission), m.Remove()) }
func (m *machine) Check() error   { return m.checkFault(noCarrier) }
func (m *machine) Busy() bool     { return false }

func (m *machine) Probe(context.Context) (user string, err error) {
	time.Sleep(600 * time.Millisecond)
	others := len(m.lan.holders()) > 0
	err = m.do(func(*kernel, string) {
		m.lan.probes++
		if others || m.lan.conflict {
			user = "02:00:00:00:00:09"
		}
	})
	return user, err
}

func (m *machine) Admit(on bool) error {
	return m.do(func(k *kernel, name string) {
		k.accepting = on
		if on {
			m.lan.lastHolder, m.lan.acquiredAt = name, time.Now()
		}
	})
}

func (m *machine) Set(lifetime time.Duration) error {
	if err := m.checkFault(noPermission); err != nil {
		return err
	}
	return m.do(func(k *kernel, name string) {
		k.expiresAt = time.Now().Add(lifetime)
		for host, other := range m.lan.kernels {
			if host != name {
				m.lan.maxOverlap = max(m.lan.maxOverlap, time.Until(other.expiresAt))
			}
		}
	})
}

func (m *machine) Announce() error {
	if err := m.checkFault(noAnnounce); err != nil {
		return err
	}
	return m.do(func(_ *kernel, name string) {
		m.lan.arpCache = name
		if name != m.lan.lastHolder {
			m.lan.violations = append(m.lan.violations, fmt.Sprintf("%s: %s announced the VIP after %s acquired it", time.Now(), name, m.lan.lastHolder))
		}
	})
}

func (m *machine) Remove() error {
	return m.do(func(k *kernel, _ string) { k.expiresAt = time.Time{} })
}
