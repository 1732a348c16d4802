package integration

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/webui"
)

// vipCluster is a cluster whose nodes share a VIP.
type vipCluster struct {
	*cluster
	lan *lan
}

// conflictProbeDelay bounds a node's address conflict detection. If the node finds the legitimate holder before it has
// learned that node's address, it probes again one second later.
const conflictProbeDelay = 2500 * time.Millisecond

// withVIP runs scenario once the primary holds the VIP and every node is able to acquire it.
func withVIP(t *testing.T, o clusterOptions, scenario func(t *testing.T, v vipCluster)) {
	t.Helper()
	withCluster(t, o, func(t *testing.T, c *cluster) {
		v := addVIP(c, new(lan))
		v.holder()
		time.Sleep(conflictProbeDelay)
		scenario(t, v)
		v.lan.withLock(func() { require.Empty(t, v.lan.violations) })
	})
}

// addVIP restarts all nodes with a VIP configured.
func addVIP(c *cluster, l *lan) vipCluster {
	c.lan, l.net, l.kernels = l, c.net, map[string]*kernel{}
	configure := c.opts.node
	c.opts.node = func(name string, o *appnode.Options) {
		if configure != nil {
			configure(name, o)
		}
		o.VIP, o.Machine = virtualIP, &machine{lan: l, host: c.net.Host(name)}
		dial := o.Network.Dial
		o.Network.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			if address == vipAddress {
				return l.dialFrom(ctx, name, "")
			}
			return dial(ctx, network, address)
		}
	}
	c.setLANLatency()
	for _, name := range c.nodeNames() {
		c.terminate(name)
		c.start(name)
		c.waitReplicas()
	}
	return vipCluster{c, l}
}

// holder waits until only the primary holds the VIP and the status agrees, and returns its name.
func (v vipCluster) holder() (name string) {
	v.t.Helper()
	v.eventually("only the primary holds the VIP", func() bool {
		name = v.mapStatus().Primary
		return slices.Equal(v.lan.holders(), []string{name}) && v.http.cluster().VIPHolders() == name+" holds the virtual IP "+virtualIP
	})
	return name
}

// requireHolder asserts that name is the only VIP holder throughout d.
func (v vipCluster) requireHolder(name string, d time.Duration) {
	v.t.Helper()
	for deadline := time.Now().Add(d); time.Now().Before(deadline); time.Sleep(pollInterval) {
		require.Equal(v.t, []string{name}, v.lan.holders())
	}
}

// client returns a client that connects to the VIP. See [lan.dial] for the meaning of at.
func (v vipCluster) client(addr string) *client {
	c := newClient(v.dial(addr))
	v.t.Cleanup(c.close)
	return c
}

func (v vipCluster) dial(addr string) secure.Dial {
	dial := secure.Dial(func(ctx context.Context, _, _ string) (net.Conn, error) { return v.lan.dial(ctx, addr) })
	if file := v.encryption(clientHost).SecretFile; file != "" {
		n, _, err := daemon.Encryption{SecretFile: file}.Open(daemon.Network{Dial: dial},
			access.Peer{Role: access.RoleClient, Name: "root"}, nil, v.logs.logger())
		require.NoError(v.t, err)
		dial = n.DialNew
	}
	return dial
}

// repeat calls fn in a loop, sleeping for pause in between, until stop is called.
func repeat(pause time.Duration, fn func()) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(pause) {
			fn()
		}
	})
	return func() { cancel(); wg.Wait() }
}

func (v vipCluster) addViolation(format string, args ...any) {
	v.lan.withLock(func() {
		v.lan.violations = append(v.lan.violations, fmt.Sprintf("%s: ", time.Now())+fmt.Sprintf(format, args...))
	})
}

func TestVIP_PlannedMovesFailNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, o := range map[string]clusterOptions{"two nodes": twoNodes(), "three nodes with a secret": {nodes: 3, secret: true}} {
		t.Run(name, func(t *testing.T) { withVIP(t, o, plannedMoves) })
	}
}

func plannedMoves(t *testing.T, v vipCluster) {
	v.createMap("orders")
	v.createMap("users")
	for i, pause := range []time.Duration{73 * time.Millisecond, 310 * time.Millisecond, 1700 * time.Millisecond} {
		c, path := v.client(""), []string{"/v1/kv/k", "/v1/maps/orders/kv/k"}[i%2]
		for _, connection := range []string{"keep-alive", "close"}[:min(i+1, 2)] { // handshakes are expensive
			defer repeat(pause, func() {
				if resp := c.send(http.MethodPut, vipAddress+path, "v", "Connection", connection); resp.code() != "" {
					v.addViolation("a request failed: %v", resp.failure())
				}
			})()
		}
	}
	for _, move := range []func(primary string){
		func(string) { v.switchover() },
		func(string) { v.switchover(); v.switchover(); v.switchover() }, // while the first holder is still releasing
		func(primary string) { v.terminate(primary); v.start(primary) },
		func(primary string) {
			v.setMaintenance(primary, true)
			v.eventually("a new primary", func() bool { return v.mapStatus().Primary != primary })
			v.setMaintenance(primary, false)
		},
	} {
		move(v.holder())
		v.waitMaps("all replicas", func(m wire.MapStatus) bool { return m.Serving && len(m.InSync) == len(m.Members) })
		v.holder()
		time.Sleep(2 * time.Second)
	}
	v.lan.withLock(func() { require.Zero(t, v.lan.maxOverlap, "two machines held the VIP") })
}

// timeMove performs a switchover and returns how long the VIP takes to follow.
func (v vipCluster) timeMove() time.Duration {
	v.t.Helper()
	v.waitReplicas()
	v.holder()
	start := time.Now()
	v.switchover()
	require.Less(v.t, time.Since(start), 50*time.Millisecond, "other clients must not wait for the VIP")
	require.Empty(v.t, v.put(monitorAddress, "k", "v"))
	v.holder()
	return time.Since(start)
}

func TestVIP_MoveDrainsConnections(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withVIP(t, twoNodes(), func(t *testing.T, v vipCluster) {
		const delay = 250 * time.Millisecond // the status lags by a heartbeat
		require.Less(t, v.timeMove(), delay, "no connection")

		c := v.client("")
		require.Empty(t, c.put(vipAddress, "k", "v").code())
		require.Less(t, v.timeMove(), 400*time.Millisecond+delay, "an idle connection")

		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+vipAddress+wire.PathWatch, nil)
		require.NoError(t, err)
		watch, err := c.http.Do(req)
		require.NoError(t, err)
		defer watch.Body.Close()
		require.Less(t, v.timeMove(), delay, "a watch")
		_, err = io.ReadAll(watch.Body)
		require.NoError(t, err, "the watch should close cleanly")

		for wait, wantComplete := range map[time.Duration]bool{1900 * time.Millisecond: true, 2100 * time.Millisecond: false} {
			body, rest := io.Pipe()
			time.AfterFunc(wait, func() { _ = rest.Close() })
			var slow sync.WaitGroup
			slow.Go(func() {
				req, _ := http.NewRequestWithContext(t.Context(), http.MethodPut, "http://"+vipAddress+"/v1/kv/slow",
					io.MultiReader(strings.NewReader("v"), body))
				res, err := c.http.Do(req)
				if (err == nil && res.StatusCode == http.StatusNoContent && res.Body.Close() == nil) != wantComplete {
					v.addViolation("request lasting %s: %v", wait, err)
				}
			})
			time.Sleep(10 * time.Millisecond)
			require.InDelta(t, 2*time.Second, v.timeMove(), float64(delay))
			slow.Wait()
		}
		v.lan.withLock(func() { require.Zero(t, v.lan.maxOverlap, "two machines held the VIP") })
	})
}

// Open streams must not prevent the VIP from moving.
func TestVIP_ClientLibrariesFollowMoves(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withVIP(t, twoNodes(), func(t *testing.T, v vipCluster) {
		lib, err := understudy.Open(understudy.Options{
			Monitors: []string{vipAddress}, SecretFile: v.encryption(libraryHost).SecretFile,
			Dial: func(ctx context.Context, network, address string) (net.Conn, error) {
				if address == vipAddress {
					return v.lan.dial(ctx, "")
				}
				return v.net.Host(libraryHost).Dial(ctx, network, address)
			},
		})
		require.NoError(t, err)
		defer lib.Close()
		defer v.startCounters(lib, 1).stop()

		dial := v.dial("")
		etcd, err := clientv3.New(clientv3.Config{Endpoints: []string{vipAddress}, Logger: zap.NewNop(), DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) { return dial(ctx, "tcp", address) }),
		}})
		require.NoError(t, err)
		defer etcd.Close()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		lease, err := etcd.Grant(ctx, 3)
		require.NoError(t, err)
		_, err = etcd.KeepAlive(ctx, lease.ID)
		require.NoError(t, err)
		for range 3 {
			// The etcd client's watches block on a global channel, which would stop the bubble's clock.
			watch, err := pb.NewWatchClient(etcd.ActiveConnection()).Watch(ctx)
			require.NoError(t, err)
			require.Less(t, v.timeMove(), 700*time.Millisecond)
			_, err = watch.Recv()
			require.Equal(t, codes.Unavailable, status.Code(err), "Unavailable makes clients reopen the watch")
			time.Sleep(2 * time.Second)
		}
		_, err = etcd.KeepAliveOnce(ctx, lease.ID)
		require.NoError(t, err)
		require.Contains(t, string(v.client("").send(http.MethodGet, vipAddress+webui.PathView, "").body), "primary, has "+virtualIP)
		require.Contains(t, string(v.client("").send(http.MethodGet, vipAddress+wire.PathClusterStatus, "").body), `"leader":"m1"`)
	})
}

func TestVIP_LeavesFailedPrimary(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withVIP(t, twoNodes(), func(t *testing.T, v vipCluster) {
		for _, fail := range []func(string){v.crash, v.powerOff, v.freeze, v.isolate} {
			old := v.holder()
			fail(old)
			time.Sleep(time.Second)
			require.Empty(t, v.client("").sendWithin(50*time.Millisecond, http.MethodPut, vipAddress+"/v1/kv/k", "v").code())
			time.Sleep(time.Second)
			require.NotContains(t, v.lan.holders(), old)
			v.heal()
			v.waitReplicas()
		}

		old := v.holder()
		v.lan.withLock(func() { v.lan.probes, v.lan.conflict = 0, true })
		v.crash(old)
		v.start(old)
		time.Sleep(pollInterval)
		require.NotContains(t, v.lan.holders(), old, "a restart should remove the leftover VIP")
		v.waitReplicas()
		v.timeMove()
		v.lan.withLock(func() { require.Zero(t, v.lan.probes, "only the first start should probe for conflicts") })
	})
}

func TestVIP_StaysWhilePrimaryServes(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withVIP(t, twoNodes(), func(t *testing.T, v vipCluster) {
		primary, standby := v.roles()
		v.requireHolder(primary, 7*time.Second) // while idle
		v.crashFirstMonitor()
		v.requireHolder(primary, 5*time.Second)

		v.crash(standby)
		time.Sleep(2 * time.Second)
		require.Empty(t, v.lan.holders(), "the standby may have taken over")
		v.startFirstMonitor()
		require.Equal(t, primary, v.holder())

		v.isolate(primary) // it is the only in-sync replica, so no other node can take over
		v.requireHolder(primary, 5*time.Second)
		require.Empty(t, v.client("").put(vipAddress, "k", "v").code())
		v.heal()
		v.waitReplicas()
		v.powerOff(standby)
		v.requireHolder(primary, 5*time.Second)
	})
}

func TestVIP_DetectsAddressConflict(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		v := addVIP(c, &lan{conflict: true})
		c.eventually("both nodes report the conflict", func() bool { return len(c.findings(diagnose.VIPUnusable).Problems()) == 2 })
		require.Contains(t, c.findings(diagnose.VIPUnusable).Problems()[0],
			"app1 cannot use the virtual IP 10.0.0.100 (address is in use by a machine outside this cluster (MAC address 02:00:00:00:00:09)")
		require.Empty(t, v.lan.holders())
		c.mustPut("k", "v")
		v.lan.withLock(func() { v.lan.conflict = false })
		v.holder()
		c.eventually("all problems are cleared", func() bool { return len(c.findings(diagnose.VIPUnusable).Problems()) == 0 })
	})
}

// Some clients keep connecting to a former holder, as if they had missed every announcement. Once that node learns of
// its successor, just after the failover or when a partition heals, it may only complete requests that it has already
// accepted.
func TestVIP_FormerHolderStopsResponding(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for seed, o := range []clusterOptions{twoNodes(), threeNodes()} {
		withVIP(t, o, func(t *testing.T, v vipCluster) {
			v.mustPut("k", "v")
			var healed atomic.Int32
			for _, name := range v.nodeNames() {
				c := v.client(name)
				defer repeat(110*time.Millisecond, func() {
					replaced, before := v.lan.isReplaced(name), healed.Load()
					resp := c.sendWithin(300*time.Millisecond, http.MethodGet, vipAddress+"/v1/kv/k", "", "Connection", "close")
					if replaced && resp.code() == "" && v.lan.isReplaced(name) && before%2 == 0 && healed.Load() == before {
						v.addViolation("%s responded after another node acquired the VIP", name)
					}
				})()
			}
			rng := rand.New(rand.NewPCG(uint64(seed), 0))
			for range 10 {
				v.injectRandomFault(rng)
				time.Sleep(time.Duration(rng.IntN(2500)) * time.Millisecond)
				healed.Add(1) // odd while the links are healing
				v.heal()
				time.Sleep(time.Second)
				healed.Add(1)
				v.waitReplicas()
			}
			v.holder()
			v.lan.withLock(func() { require.LessOrEqual(t, v.lan.maxOverlap, 2*time.Second) })
		})
	}
}
