package main

import (
	"context"
	"fmt"
	"net"
	"os/exec"
	"slices"
	"strconv"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/bench/internal/rival"
	"understudy.example/deploy/test/internal/netns"
	"understudy.example/pkg/sys/wake"
)

// redisClient sends one command on its connection, and returns the reply if it is a string.
type redisClient func(args ...string) (string, error)

// makeDurable makes a real Redis fsync every write.
func (c redisClient) makeDurable() error {
	if _, err := c("CONFIG", "SET", "appendonly", "yes", "appendfsync", "always"); err != nil {
		return fmt.Errorf("make Redis durable: %w", err)
	}
	return nil
}

// pairStore is a store under test, with a client on each machine.
type pairStore struct {
	name      string
	hosts     [2]*netns.Host
	addresses [2]string // at which each host reaches the store
	clients   [2]redisClient

	needsWait bool // a write is replicated only once WAIT has replied
}

func (s pairStore) dial(ctx context.Context, machine int) (net.Conn, error) {
	return s.hosts[machine].Dial(ctx, "tcp", s.addresses[machine])
}

// machinePair is two network namespaces, A and B, which share this host's processors and disk.
type machinePair struct {
	network  *netns.Network
	hosts    [2]*netns.Host
	stores   []pairStore // Redis comes first
	clusters []*cluster.Cluster
	cleanups []func()
}

// start creates the machines and starts Redis. The caller must call close, even after an error.
func (m *machinePair) start(ctx context.Context) (err error) {
	if m.network, err = netns.New(); err != nil {
		return err
	}
	m.onClose(func() { _ = m.network.Close() }) // The devices disappear with this process anyway.
	m.network.UsePreciseDelays()

	for i, name := range []string{"A", "B"} {
		if m.hosts[i], err = m.network.Add(name); err != nil {
			return err
		}
	}
	return m.startRedis(ctx)
}

func (m *machinePair) onClose(cleanup func()) { m.cleanups = append(m.cleanups, cleanup) }

func (m *machinePair) close() {
	for _, cleanup := range slices.Backward(m.cleanups) {
		cleanup()
	}
}

// startRedis adds one Redis on A, without persistence or encryption.
func (m *machinePair) startRedis(ctx context.Context) error {
	if err := m.runRedis(ctx, m.hosts[0]); err != nil {
		return err
	}
	address := net.JoinHostPort(m.hosts[0].Address(), "6379")
	return m.addStore(ctx, "Redis", [2]string{address, address})
}

// startReplicatedRedis adds a Redis on A with a replica on B. Both fsync every write.
func (m *machinePair) startReplicatedRedis(ctx context.Context) error {
	const port = "6380"
	flags := []string{"--port", port, "--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"}
	if err := m.runRedis(ctx, m.hosts[0], flags...); err != nil {
		return err
	}
	if err := m.runRedis(ctx, m.hosts[1], append(flags, "--replicaof", m.hosts[0].Address(), port)...); err != nil {
		return err
	}

	address := net.JoinHostPort(m.hosts[0].Address(), port)
	if err := m.addStore(ctx, "with replica", [2]string{address, address}); err != nil {
		return err
	}
	m.stores[len(m.stores)-1].needsWait = true
	return nil
}

func (m *machinePair) runRedis(ctx context.Context, host *netns.Host, flags ...string) error {
	dir, remove, err := tempDir()
	if err != nil {
		return err
	}
	m.onClose(remove)

	args := append([]string{"--dir", dir, "--save", "", "--protected-mode", "no"}, flags...)
	cmd := exec.CommandContext(ctx, "redis-server", args...)
	if err := host.Start(cmd); err != nil {
		return fmt.Errorf("start Redis: %w", err)
	}
	m.onClose(func() {
		_ = cmd.Process.Kill() // It may have exited.
		_ = cmd.Wait()
	})
	return nil
}

// killPrimaries leaves each cluster with the node on B, and waits until commands run in that node again.
func (m *machinePair) killPrimaries(ctx context.Context) error {
	for _, c := range m.clusters {
		if err := c.Kill("app1"); err != nil {
			return err
		}
	}
	return wake.Sleep(ctx, 17*time.Second)
}

// startCluster adds an encrypted cluster with a node and a proxy on each machine. The primary is on A, and the monitor on
// B. An empty binDir means this build.
func (m *machinePair) startCluster(ctx context.Context, name, binDir string) error {
	binaries, err := clusterSpec{binDir: binDir}.binaries(ctx)
	if err != nil {
		return err
	}
	dir, remove, err := tempDir()
	if err != nil {
		return err
	}
	m.onClose(remove)

	port := 7000 + 10*len(m.stores)
	c, err := cluster.Start(ctx, cluster.Options{
		Binaries: binaries, Nodes: 2, Monitors: 1, Secure: true, Dir: dir, Log: zerolog.Nop(),
		Hosts: placement{
			"app1": {m.hosts[0], port}, "proxy1": {host: m.hosts[0]},
			"app2": {m.hosts[1], port}, "proxy2": {host: m.hosts[1]}, "m1": {m.hosts[1], port + 1},
		},
		MonitorFlags: []string{"--heartbeat-expiry", "5s"}, // A busy host must not change the roles.
	})
	if err != nil {
		return err
	}
	m.onClose(c.Close)
	m.clusters = append(m.clusters, c)

	ctx, cancel := context.WithTimeout(ctx, 2*readyTimeout)
	defer cancel()
	if err := (subject{Cluster: c}).movePrimary(ctx, "app1"); err != nil {
		return err
	}

	var addresses [2]string
	for i, host := range m.hosts {
		proxy, err := c.StartProxy(ctx, cluster.ProxyOptions{
			Name: "proxy" + strconv.Itoa(i+1), Port: port + 2, Flags: []string{"--no-password"}, Dial: host.Dial,
		})
		if err != nil {
			return err
		}
		addresses[i] = proxy.Address
	}
	return m.addStore(ctx, name, addresses)
}

// movePrimary waits until a cluster of two nodes is ready, with node as its primary.
func (s subject) movePrimary(ctx context.Context, node string) error {
	for {
		if err := s.WaitReady(ctx); err != nil {
			return err
		}
		if current, _, err := s.Primary(ctx); err != nil || current == node {
			return err
		}
		if err := s.Switchover(ctx); err != nil {
			return err
		}
	}
}

// addStore connects each machine to its address, as soon as that accepts connections.
func (m *machinePair) addStore(ctx context.Context, name string, addresses [2]string) error {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()

	store := pairStore{name: name, hosts: m.hosts, addresses: addresses}
	for i := range m.hosts {
		conn, err := store.dial(ctx, i)
		for err != nil && wake.Sleep(ctx, retryInterval) == nil {
			conn, err = store.dial(ctx, i)
		}
		if err != nil {
			return fmt.Errorf("connect to %s: %w", name, err)
		}
		m.onClose(func() { _ = conn.Close() })
		store.clients[i] = rival.Commands(conn)
	}

	m.stores = append(m.stores, store)
	return nil
}

// setRoundTrip delays the link, and returns the measured round trip: how much longer Redis' PING takes from B than from A.
// Forwarding takes time too, so the delay is corrected in several steps.
func (m *machinePair) setRoundTrip(ctx context.Context, target time.Duration) (measured time.Duration, err error) {
	var delay time.Duration
	for range 4 {
		delay = max(0, delay+(target-measured)/2)
		m.network.SetBoth("A", "B", netns.Link{Delay: delay})

		medians, err := commandWorkload("PING", "PING").measure(ctx, m.stores[:1], 250*time.Millisecond)
		if err != nil {
			return 0, err
		}
		measured = medians[0][1] - medians[0][0]
	}
	return measured, nil
}

// placement maps the names of a cluster's processes to their machines and ports.
type placement map[string]struct {
	host *netns.Host
	port int
}

// Address implements [cluster.Hosts].
func (p placement) Address(process string) string {
	return net.JoinHostPort(p[process].host.Address(), strconv.Itoa(p[process].port))
}

// Start implements [cluster.Hosts].
func (p placement) Start(process string, cmd *exec.Cmd) error { return p[process].host.Start(cmd) }
