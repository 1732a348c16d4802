package e2e

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/netns"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/testkit/testsize"
)

// lan is a cluster on an Ethernet segment, with a virtual IP.
type lan struct {
	*fixture
	ethernet *netns.Ethernet
	address  netip.Addr
	url      string
	tls      *tls.Config
	password string
}

// Address implements [cluster.Hosts].
func (l *lan) Address(process string) string {
	return net.JoinHostPort(l.hosts[process].Address(), "8080")
}

// Start implements [cluster.Hosts].
func (l *lan) Start(process string, cmd *exec.Cmd) error { return l.hosts[process].Start(cmd) }

// newLANCluster starts a cluster whose nodes have no virtual IP configured yet.
func newLANCluster(t *testing.T, ipv6 bool, change ...func(*fixture, *cluster.Options)) *lan {
	t.Helper()
	l := new(lan)
	startCluster(t, append(change, shortExpiry, func(f *fixture, o *cluster.Options) {
		err := errNoNetwork
		if err == nil {
			l.ethernet, err = netns.NewEthernet(ipv6)
		}
		if err != nil {
			t.Skipf("virtual Ethernet unavailable: %v", err)
		}
		t.Cleanup(func() { require.NoError(t, l.ethernet.Close()) })
		l.fixture, f.hosts, l.address = f, map[string]*netns.Host{}, l.ethernet.Address(100)
		for _, name := range []string{"m1", "app1", "app2"} {
			f.hosts[name], err = l.ethernet.Add(name)
			require.NoError(t, err)
		}
		o.Hosts, o.NodeFlags = l, append(o.NodeFlags, "-fsync", "none")
		if !o.Secure {
			o.MonitorFlags, o.NodeFlags = append(o.MonitorFlags, "-insecure"), append(o.NodeFlags, "-insecure")
		}
	})...)
	l.url = "http://" + netip.AddrPortFrom(l.address, 8080).String()
	if l.SecretFile() != "" {
		l.url, l.password = strings.Replace(l.url, "http", "https", 1), l.addUser("shop", "write")
		l.tls = &tls.Config{RootCAs: x509.NewCertPool()}
		require.True(t, l.tls.RootCAs.AppendCertsFromPEM([]byte(l.client("cluster", "ca").stdout)))
	}
	return l
}

// restart restarts a node with additional flags.
func (l *lan) restart(name string, flags ...string) {
	l.t.Helper()
	require.NoError(l.t, errors.Join(l.AddFlags(name, flags...), l.Terminate(name)))
	l.start(name)
	l.awaitConverged()
}

func (l *lan) hasVIP(name string) bool {
	l.t.Helper()
	has, err := l.ethernet.HasAddress(name, l.address)
	require.NoError(l.t, err)
	return has
}

// holder waits until only the primary holds the VIP, and returns the primary's name.
func (l *lan) holder() (primary string) {
	l.t.Helper()
	l.await("the primary alone has the address", func() bool {
		primary = l.mapStatus().Primary
		return slices.Equal(l.holders(), []string{primary})
	})
	return primary
}

func (l *lan) holders() []string {
	return slices.DeleteFunc(slices.Clone(l.Nodes()), func(name string) bool { return !l.hasVIP(name) })
}

func (l *lan) awaitStatus(text string) {
	l.t.Helper()
	l.await("the status contains: "+text, func() bool { return l.statusContains(text) })
}

func (l *lan) statusContains(text string) bool {
	status, _ := l.Status(l.t.Context()) // checked first, as it is cheaper than the CLI
	return strings.Contains(status.VIPHolders()+strings.Join(diagnose.Check(status, time.Now()).Problems(), "\n"), text) &&
		strings.Contains(l.client("status", "-o", "wide").stdout, text)
}

// write sends one write to the VIP, without retries.
func (l *lan) write(ctx context.Context, transport *http.Transport) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPut, l.url+"/v1/kv/k", io.NopCloser(strings.NewReader("v")))
	if err != nil {
		return err
	}
	if l.password != "" {
		req.Header.Set("Authorization", "Bearer "+l.password)
	}
	res, err := transport.RoundTrip(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if text, err := io.ReadAll(res.Body); err != nil || res.StatusCode != http.StatusNoContent {
		return errors.Join(fmt.Errorf("%s: %s", res.Status, text), err)
	}
	return nil
}

// requireNoFailures runs requests continuously before, during and after the moves. A move is guaranteed to fail no
// request only if no process stalls, so failures during a stall are merely logged.
func (l *lan) requireNoFailures(requests []func() error, moves ...func(primary string)) {
	l.t.Helper()
	for _, transport := range []*http.Transport{{TLSClientConfig: l.tls}, {TLSClientConfig: l.tls, DisableKeepAlives: true}} {
		defer transport.CloseIdleConnections()
		requests = append(requests, func() error { return l.write(context.Background(), transport) })
	}
	for _, move := range moves {
		stalled, err := l.underLoad(requests, move)
		if stalled && err != nil {
			l.t.Logf("a process has stalled during a move: %v", err)
			continue
		}
		require.NoError(l.t, err)
	}
}

// underLoad performs one move and returns the request errors. stalled reports whether reads at the nodes' own addresses
// paused in the meantime.
func (l *lan) underLoad(requests []func() error, move func(primary string)) (stalled bool, err error) {
	l.t.Helper()
	last := time.Now()
	requests = append(slices.Clip(requests), func() error {
		for _, name := range l.Nodes() {
			req, _ := http.NewRequestWithContext(l.t.Context(), http.MethodHead, l.URL(name)+"/v1/kv/k", nil) // the URL is valid
			if res, err := l.http.Do(req); err == nil {
				res.Body.Close()
			}
		}
		stalled, last = stalled || time.Since(last) >= stallThreshold, time.Now()
		return nil
	})
	var load sync.WaitGroup
	var stop atomic.Bool
	counts, failures := make([]atomic.Int64, len(requests)), make([]error, len(requests))
	for i, request := range requests {
		load.Go(func() {
			for ; !stop.Load(); time.Sleep(20 * time.Millisecond) {
				failures[i] = errors.Join(failures[i], request())
				counts[i].Add(1)
			}
		})
	}
	end := func() { stop.Store(true); load.Wait() }
	defer end() // if the test fails
	for _, step := range []func(string){move, func(string) {}} {
		l.awaitConverged()
		primary := l.holder()
		for i := range counts {
			want := counts[i].Load() + 3
			l.await("more answers", func() bool { return counts[i].Load() >= want })
		}
		step(primary)
	}
	end()
	return stalled, errors.Join(failures...)
}

// plannedMoves returns a switchover and a restart.
func (l *lan) plannedMoves() []func(string) {
	return []func(string){l.switchOver, func(primary string) { l.restart(primary) }}
}

// checkVIPFailover injects a fault into the primary. The VIP must leave that node automatically and serve requests
// again.
func (l *lan) checkVIPFailover(what string, inject, undo func(name string)) {
	l.t.Helper()
	transport := &http.Transport{TLSClientConfig: l.tls, DisableKeepAlives: true}
	isServing := func() bool {
		ctx, cancel := context.WithTimeout(l.t.Context(), 1500*time.Millisecond)
		defer cancel()
		return l.write(ctx, transport) == nil
	}
	l.awaitConverged()
	l.await("this machine knows the holder's hardware address", isServing)
	old, next := l.roles()
	inject(old)
	started := time.Now()
	l.awaitTakeover(next)
	l.await("an answer at the address", isServing)
	downtime := time.Since(started)
	l.await("the address expires", func() bool { return !l.hasVIP(old) })
	l.t.Logf("%s: answered after %s, and gone at %s after %s", what, downtime, old, time.Since(started))
	undo(old)
}

func (l *lan) setConnected(connected bool) func(string) {
	return func(name string) { require.NoError(l.t, l.ethernet.SetConnected(name, connected)) }
}

func TestVIP_FollowsPrimary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, ipv6 := range map[string]bool{"IPv4 with a secret": false, "IPv6": true} {
		t.Run(name, func(t *testing.T) {
			l := newLANCluster(t, ipv6, func(_ *fixture, o *cluster.Options) { o.Secure = o.Secure || !ipv6 })
			l.restart("app2", "-vip", l.address.String()+"@eth0", "-listen", "0.0.0.0:8080", "-advertise", l.Address("app2"))
			l.awaitStatus("app1 would not take the virtual IP")
			l.restart("app1", "-vip", l.address.String())
			l.await("the status names the holder", func() bool {
				return l.statusContains(l.holder() + " holds the virtual IP " + l.address.String())
			})
			if ipv6 {
				l.requireNoFailures(nil, l.plannedMoves()...)
				l.checkVIPFailover("frozen", l.freeze, l.unfreeze)
			} else {
				l.checkEtcdClientsDuringMoves()
				l.checkVIPFailover("killed", func(name string) { l.kill(name) }, func(name string) { l.start(name) })
			}
			l.checkVIPFailover("cut off", l.setConnected(false), l.setConnected(true))
			l.holder()
		})
	}
}

// checkEtcdClientsDuringMoves verifies that planned moves fail no gRPC call and drop no watch event.
func (l *lan) checkEtcdClientsDuringMoves() {
	l.t.Helper()
	c := l.etcdClient(l.url)
	ctx, cancel := context.WithTimeout(l.t.Context(), 3*awaitTimeout)
	defer cancel()
	events := c.Watch(ctx, "n", clientv3.WithCreatedNotify())
	require.True(l.t, (<-events).Created)
	var acknowledged, failed, seen []string
	l.requireNoFailures([]func() error{func() error {
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		value := strconv.Itoa(len(acknowledged) + len(failed))
		_, err := c.Put(ctx, "n", value)
		if err == nil {
			acknowledged = append(acknowledged, value)
		} else {
			failed = append(failed, value) // during a stall
		}
		return err
	}}, l.plannedMoves()...)
	for len(seen) < len(acknowledged) {
		next, open := <-events
		require.True(l.t, open)
		for _, e := range next.Events {
			if value := string(e.Kv.Value); !slices.Contains(failed, value) {
				seen = append(seen, value)
			}
		}
	}
	require.Equal(l.t, acknowledged, seen)
}

func TestVIP_ReportsUnusableAddress(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, ipv6 := range map[string]bool{"IPv4": false, "IPv6": true} {
		t.Run(name, func(t *testing.T) {
			l := newLANCluster(t, ipv6)
			l.restart("app1", "-vip", l.hosts["app2"].Address())
			l.restart("app2", "-vip", map[bool]string{false: "192.0.2.100", true: "2001:db8::100"}[ipv6])
			l.awaitStatus("address is not in a local subnet: add @INTERFACE")
			l.awaitStatus("address is in use by a machine outside this cluster")

			require.NoError(t, l.Install("app2", cluster.Binaries{Appnode: l.withoutPermissions()}))
			l.restart("app2", "-vip", l.address.String())
			l.awaitStatus("the node requires CAP_NET_ADMIN and CAP_NET_RAW")
			require.Equal(t, http.StatusNoContent, l.put(requestTimeout, l.URL("app2"), "k", "v"))
		})
	}
}

// withoutPermissions returns a wrapper that runs a node without CAP_NET_ADMIN and CAP_NET_RAW.
func (l *lan) withoutPermissions() string {
	l.t.Helper()
	if _, err := exec.LookPath("setpriv"); err != nil {
		l.t.Skip("setpriv is missing: it is in the package util-linux")
	}
	file := l.tempFile("appnode", "#!/bin/sh\nexec setpriv --bounding-set=-net_admin,-net_raw --inh-caps=-all '"+binaries.Appnode+"' \"$@\"\n")
	require.NoError(l.t, os.Chmod(file, 0o700))
	return file
}

// The monitor and one node run the previous release, without a virtual IP.
func TestVIP_WorksWithPreviousRelease(t *testing.T) {
	testsize.FullOnly(t)
	previous, err := buildPrevious(t.Context())
	if errors.Is(err, build.ErrNoHistory) {
		t.Skipf("the previous release cannot be built: %v", err)
	}
	require.NoError(t, err)
	l := newLANCluster(t, false, func(_ *fixture, o *cluster.Options) { o.Binaries = previous })
	makePrimary := func(name string, holders ...string) {
		if l.awaitServing().Primary != name {
			l.switchOver(name)
		}
		l.await(fmt.Sprintf("%s is the primary, and %v have the address", name, holders), func() bool {
			return l.mapStatus().Primary == name && slices.Equal(l.holders(), holders)
		})
	}
	for _, name := range []string{"app1", "app2"} {
		makePrimary(name)
		require.NoError(t, l.Install(name, binaries))
		l.restart(name, "-vip", l.address.String())
		makePrimary(name, name)
	}
	l.requireNoFailures(nil, l.plannedMoves()[0])
}
