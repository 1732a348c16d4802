package e2e

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/netns"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
)

const (
	// proxyLockTTL is the TTL of the lock that etcdctl holds. etcdctl renews it after a third of that time.
	proxyLockTTL = 21 * time.Second
	// survivableOutage is the longest outage that the lock is certain to survive, with a margin for the renewal.
	survivableOutage = proxyLockTTL / 2
)

// Each machine in turn crashes and loses power. Through the proxy, a client without retries or idempotency keys
// increments one key, while etcdctl watches that key and holds a lock.
func TestLocalProxy_HidesMachineFailures(t *testing.T) {
	testsize.FullOnly(t)
	requireProgram(t, "etcdctl")
	if errNoNetwork != nil {
		t.Skipf("virtual network unavailable: %v", errNoNetwork)
	}
	t.Parallel()

	t.Run("one monitor", func(t *testing.T) {
		f := startCluster(t, encrypted, withNamespaces)
		f.failMachinesBehindProxy([]machine{{"app1", []string{"app1"}}, {"app2", []string{"app2"}}, {"m1", []string{"m1"}}})
	})

	t.Run("witness", func(t *testing.T) {
		keyFile := filepath.Join(t.TempDir(), "key")
		require.NoError(t, os.WriteFile(keyFile, []byte(fakebucket.Key), 0o600))
		f := startCluster(t, encrypted, twoHostsAndObjectStore, withFlags([]string{"-insecure", "-bucket-key-file", keyFile}, nil))
		f.addFakeWitness()
		f.failMachinesBehindProxy([]machine{{"1", []string{"m1", "app1"}}, {"2", []string{"m2", "app2"}}})
	})
}

// machine is a host of the virtual network, and the processes that run on it.
type machine struct {
	host      string
	processes []string
}

// addFakeWitness serves an object store from the test process, and adds its bucket as the witness.
func (f *fixture) addFakeWitness() {
	f.t.Helper()
	// Connecting a UDP socket sends nothing, but reveals this process's address on the virtual network.
	route, err := new(net.Dialer).DialContext(f.t.Context(), "udp", f.hosts["1"].Address()+":9")
	require.NoError(f.t, err)
	defer route.Close()
	host, _, err := net.SplitHostPort(route.LocalAddr().String())
	require.NoError(f.t, err)

	ln, err := new(net.ListenConfig).Listen(f.t.Context(), "tcp", host+":0")
	require.NoError(f.t, err)
	store := fakebucket.New()
	server := &http.Server{Handler: store, ReadTimeout: requestTimeout}
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(ln) }) // failures show up in the monitors' status
	f.t.Cleanup(func() {
		_ = server.Close()
		store.Close()
		serving.Wait()
	})

	added := f.client("monitor", "add", cluster.WitnessName, "http://"+ln.Addr().String()+"/"+fakebucket.Bucket)
	if added.code != 0 && f.paused() {
		f.t.Skipf("the host is too busy for the test of the store: %s", added.stderr)
	}
	require.Zero(f.t, added.code, added.stderr)
}

// failMachinesBehindProxy crashes each machine, and then cuts the power of each.
func (f *fixture) failMachinesBehindProxy(machines []machine) {
	f.t.Helper()
	p := f.startLocalProxy()
	lock := p.holdLock()
	watch := p.startEtcdctl("watch", "count", "--rev", "1")
	counter := p.startCounter()

	for _, losesPower := range []bool{false, true} {
		for _, m := range machines {
			f.awaitRedundancy()
			f.t.Logf("machine %s fails (power loss: %t)", m.host, losesPower)
			if losesPower {
				f.isolateHost(m.host) // first, because a dead machine does not reset its connections
			}
			f.kill(m.processes...)
			f.awaitSurvivors(m)

			// Everything must recover while the machine is down, because its return would reset stuck connections.
			sum := counter.awaitIncrements(20)
			watch.awaitOutput(watchedSum(sum))
			lock.awaitRenewal()

			f.net.Heal()
			f.start(m.processes...)
		}
	}

	last := counter.stop()
	var events strings.Builder
	for sum := 1; sum <= last; sum++ {
		events.WriteString(watchedSum(sum))
	}
	require.Equal(f.t, events.String(), watch.awaitOutput(watchedSum(last)))

	lock.awaitRenewal()
	lock.release()
	require.Empty(f.t, f.observer.Violations())
}

// watchedSum returns what "etcdctl watch" prints when the counter reaches sum.
func watchedSum(sum int) string { return fmt.Sprintf("PUT\ncount\n%d\n", sum) }

// awaitRedundancy waits until every monitor reports that any machine may fail.
func (f *fixture) awaitRedundancy() {
	f.t.Helper()
	if len(f.MonitorURLs()) > 1 {
		f.awaitBothMachines()
		return
	}
	f.awaitSlowly("any machine may fail", func() bool { return cluster.Diagnose(f.statusAt("m1"), 2) == "" })
}

// isolateHost cuts all links of a host, including the one to the test process.
func (f *fixture) isolateHost(host string) {
	// Dropping responses first leaves writes that were applied but not acknowledged, which the proxy must not repeat.
	f.net.Set(host, netns.Client, cutLink)
	time.Sleep(100 * time.Millisecond)

	f.net.Set(netns.Client, host, cutLink)
	for other := range f.hosts {
		if other != host {
			f.net.SetBoth(host, other, cutLink)
		}
	}
}

// awaitSurvivors waits until a node outside the lost machine accepts a direct write. If the host paused, the lost
// machine may have had the only in-sync replica. No proxy can hide that outage, so the test is skipped.
func (f *fixture) awaitSurvivors(lost machine) {
	f.t.Helper()
	for end := time.Now().Add(survivableOutage); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
		for _, node := range f.Nodes() {
			if !slices.Contains(lost.processes, node) && f.put(2*time.Second, f.URL(node), "probe", "x") == http.StatusNoContent {
				return
			}
		}
	}

	require.True(f.t, f.paused(), "the cluster is unavailable without machine %s, although the host did not pause", lost.host)
	f.t.Skipf("the host paused, and the cluster is unavailable without machine %s", lost.host)
}

// localProxy is a running "understudy proxy" on the test's own host.
type localProxy struct {
	*fixture
	address  string
	password string // the local password
}

// startLocalProxy starts a proxy with a new user's login file, and waits until it is ready.
func (f *fixture) startLocalProxy(flags ...string) localProxy {
	f.t.Helper()
	login := filepath.Join(f.t.TempDir(), "shop.login")
	added := f.client("user", "add", "shop", "--can", "write", "--write-login", login)
	require.Zero(f.t, added.code, added.stderr)

	address := freeAddress(f.t)
	cmd := exec.CommandContext(f.t.Context(), binaries.Client, "proxy", "--login", login, "--listen", address, "--timeout", requestTimeout.String())
	cmd.Args = append(cmd.Args, flags...)
	cmd.Stderr = f.t.Output()
	start(f.t, cmd, (*exec.Cmd).Start)
	f.awaitSlowly("the proxy is ready", func() bool {
		return strings.Contains(fetch(f.t, "http://"+address+"/health"), `"true"`)
	})

	password, err := os.ReadFile(login + ".local-password")
	require.NoError(f.t, err)
	return localProxy{fixture: f, address: address, password: strings.TrimSpace(string(password))}
}

// etcdctlProcess is a long-running etcdctl command.
type etcdctlProcess struct {
	*fixture
	cmd    *exec.Cmd
	output string // the file that receives stdout
}

func (p localProxy) startEtcdctl(args ...string) etcdctlProcess {
	p.t.Helper()
	output, err := os.Create(filepath.Join(p.t.TempDir(), "output"))
	require.NoError(p.t, err)
	defer output.Close()

	flags := []string{"--endpoints", p.address, "--user", "app:" + p.password, "--dial-timeout", requestTimeout.String()}
	cmd := exec.CommandContext(p.t.Context(), "etcdctl", append(flags, args...)...)
	cmd.Stdout = output
	cmd.Stderr = p.t.Output()
	start(p.t, cmd, (*exec.Cmd).Start)
	return etcdctlProcess{fixture: p.fixture, cmd: cmd, output: output.Name()}
}

// awaitOutput waits until the command has printed text, and returns all of its output.
func (e etcdctlProcess) awaitOutput(text string) (output string) {
	e.t.Helper()
	e.awaitSlowly(fmt.Sprintf("etcdctl prints %q", text), func() bool {
		printed, err := os.ReadFile(e.output)
		require.NoError(e.t, err)
		output = string(printed)
		return strings.Contains(output, text)
	})
	return output
}

// heldLock is a lock that etcdctl holds.
type heldLock struct {
	etcdctlProcess
	inspector *clientv3.Client
	key       string
}

func (p localProxy) holdLock() heldLock {
	p.t.Helper()
	holder := p.startEtcdctl("lock", "jobs", "--ttl", strconv.Itoa(int(proxyLockTTL.Seconds())))
	key := strings.TrimSpace(holder.awaitOutput("\n"))

	inspector, err := clientv3.New(clientv3.Config{Endpoints: []string{p.address}, Username: "app", Password: p.password, Logger: zap.NewNop()})
	require.NoError(p.t, err)
	p.t.Cleanup(func() { _ = inspector.Close() })
	return heldLock{etcdctlProcess: holder, inspector: inspector, key: key}
}

// remainingTTL returns the seconds until the lock expires, and whether it is still held.
func (l heldLock) remainingTTL() (seconds int64, held bool) {
	l.t.Helper()
	ctx, cancel := context.WithTimeout(l.t.Context(), awaitTimeout)
	defer cancel()

	found, err := l.inspector.Get(ctx, l.key)
	require.NoError(l.t, err)
	if len(found.Kvs) == 0 {
		return 0, false
	}

	lease, err := l.inspector.TimeToLive(ctx, clientv3.LeaseID(found.Kvs[0].Lease))
	require.NoError(l.t, err)
	return lease.TTL, true
}

// awaitRenewal waits until the lock's remaining TTL increases. The key alone proves little, because it outlives the
// last keepalive by a whole TTL.
func (l heldLock) awaitRenewal() {
	l.t.Helper()
	previous, _ := l.remainingTTL()
	l.awaitSlowly("etcdctl renews its lock", func() bool {
		current, held := l.remainingTTL()
		require.True(l.t, held, "the lock was lost")
		renewed := current > previous
		previous = current
		return renewed
	})
}

// release interrupts etcdctl, and waits until the lock is free.
func (l heldLock) release() {
	l.t.Helper()
	require.NoError(l.t, l.cmd.Process.Signal(os.Interrupt), "etcdctl has exited")
	l.awaitSlowly("the lock is released", func() bool {
		_, held := l.remainingTTL()
		return !held
	})
}

// proxyCounter increments one key from several goroutines.
type proxyCounter struct {
	localProxy
	stopping chan struct{}
	wg       sync.WaitGroup

	mu       sync.Mutex // guards the fields below
	sums     []int
	failures []error
}

func (p localProxy) startCounter() *proxyCounter {
	c := &proxyCounter{localProxy: p, stopping: make(chan struct{})}
	transport := new(http.Transport)
	p.t.Cleanup(transport.CloseIdleConnections)
	p.t.Cleanup(c.wg.Wait)

	for range 3 {
		c.wg.Go(func() { c.run(transport) })
	}
	return c
}

func (c *proxyCounter) run(transport *http.Transport) {
	for {
		select {
		case <-c.stopping:
			return
		case <-c.t.Context().Done():
			return
		case <-time.After(10 * time.Millisecond):
		}

		sum, err := c.increment(transport)
		c.mu.Lock()
		if err != nil {
			c.failures = append(c.failures, err)
		} else {
			c.sums = append(c.sums, sum)
		}
		c.mu.Unlock()
	}
}

// increment sends one request. net/http does not retry a POST that it has sent without an idempotency key.
func (c *proxyCounter) increment(transport *http.Transport) (sum int, err error) {
	req, err := http.NewRequestWithContext(c.t.Context(), http.MethodPost, "http://"+c.address+"/v1/kv/count?increment=1", http.NoBody)
	if err != nil {
		return 0, err
	}
	req.SetBasicAuth("app", c.password)

	res, err := transport.RoundTrip(req)
	if err != nil {
		return 0, err
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	if err != nil {
		return 0, err
	}
	if res.StatusCode != http.StatusOK {
		return 0, fmt.Errorf("%s: %s", res.Status, body)
	}
	return strconv.Atoi(string(body))
}

// returnedSums returns the sums so far in ascending order, and fails the test if a request has failed.
func (c *proxyCounter) returnedSums() []int {
	c.t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	require.Empty(c.t, c.failures)
	return slices.Sorted(slices.Values(c.sums))
}

// awaitIncrements waits until n more increments have succeeded, and returns the highest sum.
func (c *proxyCounter) awaitIncrements(n int) int {
	c.t.Helper()
	want := len(c.returnedSums()) + n
	c.awaitSlowly("more increments succeed", func() bool { return len(c.returnedSums()) >= want })
	return slices.Max(c.returnedSums())
}

// stop waits for the requests in flight, checks that every sum was returned once, and returns the last sum.
func (c *proxyCounter) stop() int {
	c.t.Helper()
	close(c.stopping)
	c.wg.Wait()

	sums := c.returnedSums()
	for i, sum := range sums {
		require.Equal(c.t, i+1, sum, "a sum was skipped or returned twice")
	}
	return len(sums)
}
