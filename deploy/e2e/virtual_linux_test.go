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
	"understudy.example/deploy/internal/netns"
)

// lan is a cluster on an Ethernet, with a virtual address.
type lan struct {
	*story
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

// onEthernet starts a cluster whose nodes have no virtual address yet.
func onEthernet(t *testing.T, six bool, change ...func(*story, *cluster.Options)) *lan {
	t.Helper()
	l := new(lan)
	tell(t, append(change, func(s *story, o *cluster.Options) {
		err := unwired
		if err == nil {
			l.ethernet, err = netns.NewEthernet(six)
		}
		if err != nil {
			t.Skipf("there can be no Ethernet for this test: %v", err)
		}
		t.Cleanup(func() { require.NoError(t, l.ethernet.Close()) })
		l.story, s.hosts, l.address = s, map[string]*netns.Host{}, l.ethernet.Address(100)
		for _, name := range []string{"m1", "app1", "app2"} {
			s.hosts[name], err = l.ethernet.Add(name)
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
		require.True(t, l.tls.RootCAs.AppendCertsFromPEM([]byte(l.client("-ca").stdout)))
	}
	return l
}

// restart gives a node more flags.
func (l *lan) restart(name string, flags ...string) {
	l.t.Helper()
	require.NoError(l.t, errors.Join(l.Flags(name, flags...), l.Terminate(name)))
	l.start(name)
	l.awaitQuiet()
}

func (l *lan) has(name string) bool {
	l.t.Helper()
	has, err := l.ethernet.Has(name, l.address)
	require.NoError(l.t, err)
	return has
}

// holder waits until the primary alone has the address, and returns it and the other node.
func (l *lan) holder() (primary, other string) {
	l.t.Helper()
	l.await("the primary alone has the address", func() bool {
		if primary, other = l.mapView().Primary, "app1"; primary == other {
			other = "app2"
		}
		return primary != "" && l.has(primary) && !l.has(other)
	})
	return primary, other
}

func (l *lan) awaitStatus(text string) {
	l.t.Helper()
	l.await("the status says: "+text, func() bool {
		view, _ := l.View(l.t.Context())
		return strings.Contains(view.AddressHolders()+strings.Join(view.AddressProblems(), "\n"), text)
	})
	require.Contains(l.t, l.client("-status").stdout, text)
}

// write writes at the virtual address, and never repeats that.
func (l *lan) write(ctx context.Context, via *http.Transport) error {
	ctx, cancel := context.WithTimeout(ctx, soon)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPut, l.url+"/v1/kv/k", io.NopCloser(strings.NewReader("v")))
	if err != nil {
		return err
	}
	if l.password != "" {
		req.Header.Set("Authorization", "Bearer "+l.password)
	}
	res, err := via.RoundTrip(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if text, err := io.ReadAll(res.Body); err != nil || res.StatusCode != http.StatusNoContent {
		return errors.Join(fmt.Errorf("%s: %s", res.Status, text), err)
	}
	return nil
}

// withoutFailure runs each of the requests over and over, before, during and after the moves.
func (l *lan) withoutFailure(requests []func() error, moves ...func(primary string)) {
	l.t.Helper()
	for _, via := range []*http.Transport{{TLSClientConfig: l.tls}, {TLSClientConfig: l.tls, DisableKeepAlives: true}} {
		defer via.CloseIdleConnections()
		requests = append(requests, func() error { return l.write(context.Background(), via) })
	}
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
	defer func() {
		stop.Store(true)
		load.Wait()
		require.NoError(l.t, errors.Join(failures...))
	}()
	for _, move := range append(moves, func(string) {}) {
		l.awaitQuiet()
		primary, _ := l.holder()
		for i := range counts {
			goal := counts[i].Load() + 3
			l.await("more answers", func() bool { return counts[i].Load() >= goal })
		}
		move(primary)
	}
}

// plannedMoves are a switchover and a restart.
func (l *lan) plannedMoves() []func(string) {
	return []func(string){
		func(primary string) {
			l.await("a switchover", func() bool { return l.mapView().Primary != primary || l.client("-switchover").code == 0 })
		},
		func(primary string) { l.restart(primary) },
	}
}

// survives does harm to the primary. The address must go there without anybody's help, and answer again.
func (l *lan) survives(what string, harm, undo func(name string)) {
	l.t.Helper()
	l.awaitQuiet()
	primary, _ := l.holder()
	via := &http.Transport{TLSClientConfig: l.tls, DisableKeepAlives: true}
	require.NoError(l.t, l.write(l.t.Context(), via)) // this machine now knows the primary's hardware address
	harm(primary)
	began := time.Now()
	l.await("an answer at the address", func() bool {
		ctx, cancel := context.WithTimeout(l.t.Context(), 1500*time.Millisecond)
		defer cancel()
		// On a busy machine the standby may have left the in-sync set just before.
		return l.write(ctx, via) == nil || !l.mapView().Failover.Possible && l.mapView().Primary == primary && time.Since(began) > soon
	})
	answered := time.Since(began)
	l.await("the address expires", func() bool { return !l.has(primary) || len(l.mapView().InSync) == 1 && l.mapView().Primary == primary })
	l.t.Logf("%s: answered after %s, and gone at %s after %s", what, answered, primary, time.Since(began))
	undo(primary)
}

func (l *lan) plug(in bool) func(string) {
	return func(name string) { require.NoError(l.t, l.ethernet.Plug(name, in)) }
}

func TestVirtualAddress(t *testing.T) {
	t.Parallel()
	for name, six := range map[string]bool{"IPv4 with a secret": false, "IPv6": true} {
		t.Run(name, func(t *testing.T) {
			l := onEthernet(t, six, func(_ *story, o *cluster.Options) { o.Secure = o.Secure || !six })
			l.restart("app2", "-virtual-address", l.address.String()+"@eth0", "-listen", "0.0.0.0:8080", "-advertise", l.Address("app2"))
			l.awaitStatus("app1 would not take the virtual address")
			l.restart("app1", "-virtual-address", l.address.String())
			primary, _ := l.holder()
			l.awaitStatus(primary + " has the virtual address " + l.address.String())
			if six {
				l.withoutFailure(nil, l.plannedMoves()...)
				l.survives("frozen", l.freeze, l.thaw)
			} else {
				l.movesClientsOfEtcd()
				l.survives("killed", func(name string) { l.kill(name) }, func(name string) { l.start(name) })
			}
			l.survives("cut off", l.plug(false), l.plug(true))
			l.holder()
		})
	}
}

// movesClientsOfEtcd requires that no call over gRPC fails in planned moves, and that a watch misses nothing.
func (l *lan) movesClientsOfEtcd() {
	l.t.Helper()
	c, written := l.etcdClient(l.url), 0
	_, err := c.Put(l.t.Context(), "n", "0")
	require.NoError(l.t, err)
	ctx, cancel := context.WithTimeout(l.t.Context(), 3*patience)
	defer cancel()
	events := c.Watch(ctx, "n", clientv3.WithCreatedNotify())
	require.True(l.t, (<-events).Created)
	l.withoutFailure([]func() error{func() error {
		written++
		_, err := c.Put(ctx, "n", strconv.Itoa(written))
		return err
	}}, l.plannedMoves()...)
	for seen := 0; seen < written; {
		next, open := <-events
		require.True(l.t, open)
		for _, e := range next.Events {
			seen++
			require.Equal(l.t, strconv.Itoa(seen), string(e.Kv.Value))
		}
	}
}

func TestVirtualAddressesThatCannotBeUsed(t *testing.T) {
	t.Parallel()
	for name, six := range map[string]bool{"IPv4": false, "IPv6": true} {
		t.Run(name, func(t *testing.T) {
			l := onEthernet(t, six)
			l.restart("app1", "-virtual-address", l.hosts["app2"].Address())
			l.restart("app2", "-virtual-address", map[bool]string{false: "192.0.2.100", true: "2001:db8::100"}[six])
			l.awaitStatus("it is in no network of this machine: add @INTERFACE")
			l.awaitStatus("has it, and is no node of this cluster")

			require.NoError(t, l.Install("app2", cluster.Binaries{Appnode: l.withoutRights()}))
			l.restart("app2", "-virtual-address", l.address.String())
			l.awaitStatus("the node needs CAP_NET_ADMIN and CAP_NET_RAW")
			require.Equal(t, http.StatusNoContent, l.put(soon, l.Node("app2"), "k", "v"))
		})
	}
}

// withoutRights returns a program that runs a node without the rights to change the network.
func (l *lan) withoutRights() string {
	l.t.Helper()
	if _, err := exec.LookPath("setpriv"); err != nil {
		l.t.Skip("setpriv is missing: it is in the package util-linux")
	}
	file := l.file("appnode", "#!/bin/sh\nexec setpriv --bounding-set=-net_admin,-net_raw --inh-caps=-all '"+binaries.Appnode+"' \"$@\"\n")
	require.NoError(l.t, os.Chmod(file, 0o700))
	return file
}

// The monitor and one node are of the previous release, which knows no virtual address.
func TestVirtualAddressBesideThePreviousRelease(t *testing.T) {
	previous, err := buildPrevious(t.Context())
	if errors.Is(err, build.ErrNoHistory) {
		t.Skipf("the previous release cannot be built: %v", err)
	}
	require.NoError(t, err)
	l := onEthernet(t, false, func(_ *story, o *cluster.Options) { o.Binaries = previous })
	lead := func(name string) {
		l.await(name+" is the primary", func() bool { return l.mapView().Primary == name || l.client("-switchover", "-to", name).code == 0 })
	}
	for _, name := range []string{"app1", "app2"} {
		lead(name)
		l.await("no node has the address", func() bool { return !l.has("app1") && !l.has("app2") })
		require.NoError(t, l.Install(name, binaries))
		l.restart(name, "-virtual-address", l.address.String())
		lead(name)
		l.holder()
	}
	l.withoutFailure(nil, l.plannedMoves()[0])
}
