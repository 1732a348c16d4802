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
	virtualIP = "10.0.0.100"
	virtualAt = virtualIP + ":8081"
	// virtualPort stands for the virtual address at each host, since the network has only names.
	virtualPort = ":9081"
)

// lan is what the kernels of all machines know of the virtual address.
type lan struct {
	net *memnet.Net

	mu         sync.Mutex // guards the fields below, and those of each kernel
	kernels    map[string]*kernel
	cache      string // the host that the client's kernel sends to
	latest     string // the host that took the address last
	taken      time.Time
	overlap    time.Duration // the longest time for which two hosts were to have it
	probes     int
	conflict   bool     // another machine has the address
	violations []string // what must never happen
}

// kernel is the virtual address at one host. It outlives the processes there.
type kernel struct {
	expires time.Time
	admits  bool
	fault   addressFault
}

// addressFault is what keeps a host from using the virtual address, or from reaching it.
type addressFault string

const (
	noCarrier    addressFault = "eth1 has no carrier"
	noPermission addressFault = "no permission to set the address"
	noAnnounce   addressFault = "cannot send on eth1"
	filtered     addressFault = "a firewall drops all packets to the address"
)

// isCut reports whether a host exchanges no packets that have the address. The caller holds l.mu.
func (l *lan) isCut(host string) bool {
	k := l.kernels[host]
	return k != nil && (k.fault == noCarrier || k.fault == filtered)
}

// holders returns the hosts that have the address.
func (l *lan) holders() (hosts []string) {
	l.with(func() {
		for host := range l.kernels {
			if l.has(host) {
				hosts = append(hosts, host)
			}
		}
	})
	return hosts
}

func (l *lan) has(host string) bool {
	return l.kernels[host] != nil && time.Now().Before(l.kernels[host].expires)
}

// isReplaced returns true if another host has taken the address, and a message of it could be here.
func (l *lan) isReplaced(host string) (is bool) {
	l.with(func() { is = l.latest != host && time.Since(l.taken) > 10*time.Millisecond })
	return is
}

func (l *lan) with(fn func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	fn()
}

// dial connects to the virtual address as a kernel does: it tries again each second. at is the host
// that it believes to have the address; "": the one that has announced it last.
func (l *lan) dial(ctx context.Context, at string) (net.Conn, error) {
	return l.dialFrom(ctx, clientHost, at)
}

func (l *lan) dialFrom(ctx context.Context, from, at string) (net.Conn, error) {
	for {
		host, open := at, false
		l.with(func() {
			if at == "" {
				host = l.cache
			}
			open = l.has(host) && l.kernels[host].admits && !l.isCut(host) && !l.isCut(from)
		})
		try, cancel := context.WithTimeout(ctx, time.Second)
		if open {
			if conn, err := l.net.Host(from).Dial(try, "tcp", host+virtualPort); err == nil || try.Err() == nil {
				cancel()
				return virtualConn{conn, l, host}, err
			}
		}
		<-try.Done()
		cancel()
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
}

// virtualConn is either end of a connection to the virtual address at a host.
type virtualConn struct {
	net.Conn
	lan  *lan
	host string
}

func (virtualConn) LocalAddr() net.Addr { return memnet.Addr(virtualAt) }

// Write fails if the address is gone. A real connection would hang, or be reset by the next holder.
func (c virtualConn) Write(b []byte) (int, error) {
	has := false
	c.lan.with(func() { has = c.lan.has(c.host) })
	if !has {
		return 0, syscall.ECONNRESET
	}
	return c.Conn.Write(b)
}

// machine is the kernel of a host for one process. It implements [appnode.Machine].
type machine struct {
	net.Listener
	lan  *lan
	host *memnet.Host
}

// do changes the kernel, unless the process was killed.
func (m *machine) do(fn func(k *kernel, name string)) error {
	alive, err := m.host.Listen(context.Background(), m.host.Name()+":0")
	if err != nil {
		return err
	}
	m.lan.with(func() {
		if m.lan.kernels[m.host.Name()] == nil {
			m.lan.kernels[m.host.Name()] = new(kernel)
		}
		fn(m.lan.kernels[m.host.Name()], m.host.Name())
	})
	return alive.Close()
}

func (m *machine) Listen(ctx context.Context, _ string) (_ net.Listener, err error) {
	m.Listener, err = m.host.Listen(ctx, m.host.Name()+virtualPort)
	return m, err
}

func (m *machine) Accept() (net.Conn, error) {
	conn, err := m.Listener.Accept()
	return virtualConn{conn, m.lan, m.host.Name()}, err
}

// failsWith returns an error if the host has this fault.
func (m *machine) failsWith(fault addressFault) (err error) {
	m.lan.with(func() {
		if k := m.lan.kernels[m.host.Name()]; k != nil && k.fault == fault {
			err = errors.New(string(fault))
		}
	})
	return err
}

func (m *machine) Prepare() error { return errors.Join(m.failsWith(noPermission), m.Remove()) }
func (m *machine) Check() error   { return m.failsWith(noCarrier) }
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
		k.admits = on
		if on {
			m.lan.latest, m.lan.taken = name, time.Now()
		}
	})
}

func (m *machine) Set(lifetime time.Duration) error {
	if err := m.failsWith(noPermission); err != nil {
		return err
	}
	return m.do(func(k *kernel, name string) {
		k.expires = time.Now().Add(lifetime)
		for host, other := range m.lan.kernels {
			if host != name {
				m.lan.overlap = max(m.lan.overlap, time.Until(other.expires))
			}
		}
	})
}

func (m *machine) Announce() error {
	if err := m.failsWith(noAnnounce); err != nil {
		return err
	}
	return m.do(func(_ *kernel, name string) {
		m.lan.cache = name
		if name != m.lan.latest {
			m.lan.violations = append(m.lan.violations, fmt.Sprintf("%s: %s announced the address after %s took it", time.Now(), name, m.lan.latest))
		}
	})
}

func (m *machine) Remove() error { return m.do(func(k *kernel, _ string) { k.expires = time.Time{} }) }
