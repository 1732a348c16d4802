package integration

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/witness"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

const (
	witnessName = "vote"
	bucketHost  = "store"
	bucketURL   = "https://" + bucketHost + "/" + fakebucket.Bucket + "/prefix"
	// bucketDelay is the default latency of a request to the bucket.
	bucketDelay = 100 * time.Millisecond
)

// twoMachines returns options for a cluster on [bothMachines] whose monitors list a bucket in -peers. withCluster calls
// [cluster.waitWitnessHealthy] before it starts the scenario.
func twoMachines() clusterOptions { return clusterOptions{nodes: 2, monitors: 2, witness: true} }

// sharedMachine hosts a node and a monitor, which both advertise the machine's name. Each remains a separate host on
// the simulated network, so that per-process faults work as in any other cluster.
type sharedMachine struct{ name, node, monitor string }

func bothMachines() []sharedMachine {
	return []sharedMachine{{"one", "app1", "m1"}, {"two", "app2", "m2"}}
}

// machineHosting returns the machine that hosts a node or monitor.
func machineHosting(process string) sharedMachine {
	all := bothMachines()
	return all[slices.IndexFunc(all, func(m sharedMachine) bool { return slices.Contains(m.processes(), process) })]
}

func (s sharedMachine) processes() []string { return []string{s.node, s.monitor} }

func (s sharedMachine) other() sharedMachine {
	return slices.DeleteFunc(bothMachines(), func(m sharedMachine) bool { return m == s })[0]
}

// bucketStore is the object store at bucketHost. SetFaults replaces all faults, so callers must pass bucketDelay again
// to preserve it.
type bucketStore struct {
	*fakebucket.Store
	roots *x509.CertPool // contains the store's certificate
}

// addBucketStore starts the object store and assigns the processes to their machines. It must be called before any of
// them starts.
func (c *cluster) addBucketStore() {
	c.http.aliases = map[string]string{}
	for _, m := range bothMachines() {
		c.http.aliases[address(m.node)], c.http.aliases[monitorAt(m.monitor)] = address(m.name), monitorAt(m.name)
	}
	for listenAddr, alias := range c.http.aliases {
		c.net.Alias(alias, listenAddr)
	}
	for _, m := range bothMachines() {
		c.setBucketKey(m.monitor, fakebucket.Key)
	}
	c.bucket = &bucketStore{Store: fakebucket.New(), roots: x509.NewCertPool()}
	c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay})
	certificate := c.newBucketCertificate()
	c.bucket.roots.AddCert(certificate.Leaf)
	listener, err := c.net.Host(bucketHost).Listen(c.t.Context(), bucketHost+":443")
	require.NoError(c.t, err)
	server := &http.Server{Handler: c.bucket, ReadHeaderTimeout: time.Minute, ErrorLog: log.New(io.Discard, "", 0)}
	config := &tls.Config{Certificates: []tls.Certificate{certificate}, MinVersion: tls.VersionTLS13}
	serving := startProcess(func(context.Context) error { return server.Serve(tls.NewListener(listener, config)) })
	c.t.Cleanup(func() {
		c.bucket.Close()
		_ = server.Close() // The network is already closed.
		_ = serving.stop()
	})
}

// withoutClosingAlerts wraps dial so that connections to the object store send no TLS close_notify alert.
//
// net/http holds a mutex while it writes the alert, and writes on a frozen host block. Virtual time does not advance
// while another goroutine waits for that mutex, so the host would never be unfrozen. A real process does not have this
// problem because it is frozen as a whole.
func withoutClosingAlerts(dial secure.Dial) secure.Dial {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err != nil || !strings.HasSuffix(address, ":443") {
			return conn, err
		}
		return alertlessConn{conn}, nil
	}
}

type alertlessConn struct{ net.Conn }

// SetWriteDeadline makes all subsequent writes fail. Its only caller is package tls, just before close_notify.
func (a alertlessConn) SetWriteDeadline(time.Time) error { return a.Conn.SetWriteDeadline(time.Now()) }

func (c *cluster) newBucketCertificate() tls.Certificate {
	public, private, err := ed25519.GenerateKey(nil)
	require.NoError(c.t, err)
	template := &x509.Certificate{DNSNames: []string{bucketHost}, NotAfter: time.Now().AddDate(1, 0, 0)}
	der, err := x509.CreateCertificate(rand.NewChaCha8([32]byte{}), template, template, public, private)
	require.NoError(c.t, err)
	leaf, err := x509.ParseCertificate(der)
	require.NoError(c.t, err)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private, Leaf: leaf}
}

func (c *cluster) bucketKeyFile(monitor string) string {
	return filepath.Join(c.dir, "bucket-key-"+monitor)
}

func (c *cluster) setBucketKey(monitor, key string) {
	require.NoError(c.t, os.WriteFile(c.bucketKeyFile(monitor), []byte(key), 0o600))
}

// powerOffMachine simulates a power loss on m. The node's disk loses a random part of its unsynced data. The processes
// need not be running.
func (c *cluster) powerOffMachine(m sharedMachine) {
	c.logs.logAction("machine " + m.name + " loses power")
	for _, name := range m.processes() {
		c.net.Host(name) // PowerOff requires a host with a process.
		c.net.PowerOff(name)
	}
	c.monitors[m.monitor].cancel()
	c.powerLoss(m.node, rand.New(rand.NewPCG(c.seed, uint64(time.Now().UnixNano()))))
	_ = c.monitors[m.monitor].stop() // The exit error of a crash is irrelevant.
}

// startMachine starts any of m's processes that are not running.
func (c *cluster) startMachine(m sharedMachine) {
	c.logs.logAction("machine " + m.name + " starts")
	if !c.monitors[m.monitor].running() {
		c.startMonitor(m.monitor)
	}
	if !c.nodes[m.node].running() {
		c.start(m.node)
	}
	settle() // Run returns an error if it is stopped before it listens.
}

// shutDownMachine stops the node and then the monitor, as systemd does, and powers m off.
func (c *cluster) shutDownMachine(m sharedMachine) {
	c.terminate(m.node)
	c.logs.logAction(m.monitor + " is shutting down")
	c.stopMonitor(m.monitor)
	time.Sleep(10 * time.Millisecond) // Let peers see the connections close.
	c.powerOffMachine(m)
}

// rebootMachine shuts m down and starts it again after down. It does not wait for readiness.
func (c *cluster) rebootMachine(m sharedMachine, down time.Duration) {
	c.shutDownMachine(m)
	time.Sleep(down)
	c.startMachine(m)
}

// partitionMachines partitions the machines from each other. Both can still reach the bucket, and the test client can
// reach both.
func (c *cluster) partitionMachines() {
	c.logs.logAction("the machines are partitioned")
	betweenMachines(c.net.CutBoth)
}

func (c *cluster) healMachines() {
	c.logs.logAction("the partition between the machines is healed")
	betweenMachines(c.net.HealBoth)
}

func betweenMachines(do func(a, b string)) {
	one := bothMachines()[0]
	for _, a := range one.processes() {
		for _, b := range one.other().processes() {
			do(a, b)
		}
	}
}

// partitionFromBucket partitions machines from the bucket. Data sent during the partition is delivered after healBucket.
func (c *cluster) partitionFromBucket(machines ...sharedMachine) {
	for _, m := range machines {
		c.logs.logAction("machine " + m.name + " cannot reach the bucket")
		c.net.CutBoth(m.monitor, bucketHost)
	}
}

// healBucket reconnects both machines to the bucket.
func (c *cluster) healBucket() {
	c.logs.logAction("both machines reach the bucket")
	for _, m := range bothMachines() {
		c.net.HealBoth(m.monitor, bucketHost)
	}
}

// witnessInSyncNames returns the sorted monitor names in the witness object, or nil if it does not exist. It must not be
// called once a second bucket has been added, because that has its own object.
func (c *cluster) witnessInSyncNames() (names []string) {
	for name, data := range c.bucket.Objects() {
		if !strings.HasPrefix(path.Base(name), witnessName+"-") {
			continue
		}
		var o witness.Object
		require.NoError(c.t, json.Unmarshal(data, &o))
		for _, id := range o.InSync {
			monitor, _, _ := strings.Cut(id, "-")
			names = append(names, monitor)
		}
	}
	slices.Sort(names)
	return names
}

// waitWitnessHealthy waits until the cluster can tolerate the loss of either machine: both nodes are in sync, the
// witness object lists two monitors, and each monitor reports that either could continue alone.
func (c *cluster) waitWitnessHealthy() {
	c.t.Helper()
	hasFault := func(m wire.MonitorStatus) bool { return !m.Reachable || m.WitnessFault != "" }
	isUnhealthyAt := func(addr string) bool {
		all := c.http.clusterAt(addr).Monitors
		return len(all) != 3 || len(all[2].InSync) != 2 || slices.ContainsFunc(all, hasFault)
	}
	c.waitSettled("the witness is healthy", func() bool {
		return len(c.witnessInSyncNames()) >= 2 && !slices.ContainsFunc(c.http.monitors, isUnhealthyAt)
	})
	c.waitReplicas()
}

// placePrimary moves the primary to the leader's machine if withLeader is set, and to the other machine otherwise. It
// returns the primary's machine.
func (c *cluster) placePrimary(withLeader bool) sharedMachine {
	c.t.Helper()
	m := machineHosting(c.leader())
	if !withLeader {
		m = m.other()
	}
	if c.mapStatus().Primary != m.node {
		c.switchover()
	}
	require.Equal(c.t, m.node, c.waitReplicas().Primary)
	return m
}

// machineLoad runs two clients against a machine, one for its node and one for its monitor. Their writes and history
// are recorded in the ledger, which [cluster.verify] checks.
type machineLoad struct {
	load

	mu          sync.Mutex    // guards the fields below; not needed after stop
	failures    []string      // failed requests
	maxPause    time.Duration // longest time from a request to that client's next success
	lastSuccess time.Time     // time of the last success
}

// startLoadAt starts the clients for m. They keep running while m is off, so their requests then fail.
func (c *cluster) startLoadAt(m sharedMachine) *machineLoad {
	return c.startLoadThrough(address(m.node), monitorAt(m.monitor))
}

// startLoadThrough starts one client per address.
func (c *cluster) startLoadThrough(addresses ...string) *machineLoad {
	ctx, cancel := context.WithCancel(context.Background())
	l := &machineLoad{load: load{cancel: cancel}}
	first, interval := c.ledger.total(), scaledInterval(c.loadInterval)
	for _, addr := range addresses {
		l.wg.Go(func() {
			var elapsed time.Duration
			for i := 0; ctx.Err() == nil; i++ {
				start, name := time.Now(), fmt.Sprintf("%s-%d-%d", strings.ReplaceAll(addr, ":", "-"), first, i)
				err := c.sendLoadRequest(addr, name, i)
				elapsed += time.Since(start)
				l.record(elapsed, err)
				time.Sleep(interval)
				elapsed += interval
				if err == nil {
					elapsed = 0
				}
			}
		})
	}
	c.t.Cleanup(l.stop)
	return l
}

// sendLoadRequest sends one request. Depending on step, it writes a new key, writes a shared key or reads a shared key.
// name must be unique.
func (c *cluster) sendLoadRequest(addr, name string, step int) error {
	var resp response
	if step%3 == 0 {
		resp = c.http.put(addr, name, "v")
		c.ledger.record(name, "v", resp)
	} else {
		resp = c.accessSharedKeyWithin(requestTimeout, addr, addr, name, 2*(step/3)+step%3-1)
	}
	if resp.code() == "" || (step%3 == 2 && resp.status == http.StatusNotFound) {
		return nil
	}
	return fmt.Errorf("%s: request %s: %w", time.Now().Format("04:05.000"), name, resp.failure())
}

func (l *machineLoad) record(elapsed time.Duration, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.maxPause = max(l.maxPause, elapsed)
	if err != nil {
		l.failures = append(l.failures, err.Error())
	} else {
		l.lastSuccess = time.Now()
	}
}

// succeededSince reports whether a request succeeded after since.
func (l *machineLoad) succeededSince(since time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lastSuccess.After(since)
}

// requireNoFailure stops the load, asserts that no request failed, and returns the longest pause.
func (l *machineLoad) requireNoFailure(t *testing.T) time.Duration {
	t.Helper()
	l.stop()
	require.Empty(t, l.failures)
	require.NotZero(t, l.lastSuccess)
	return l.maxPause
}

func TestWitness_ToleratesMachineLoss(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoMachines(), func(t *testing.T, c *cluster) {
		c.loadInterval = 50 * time.Millisecond
		lost := c.placePrimary(true)
		survivor := lost.other()
		require.Equal(t, address(lost.name), c.nodeStatus(lost.node).Address)
		require.Empty(t, c.problems())
		l := c.startLoadAt(survivor)
		time.Sleep(300 * time.Millisecond)
		c.powerOffMachine(lost)
		c.waitInSync(survivor.node)
		require.Equal(t, []string{survivor.monitor}, c.witnessInSyncNames())
		c.startMachine(lost)
		c.waitWitnessHealthy()
		c.rebootMachine(lost, time.Second)
		c.waitWitnessHealthy()
		require.Less(t, l.requireNoFailure(t), 2*time.Second)

		c.partitionFromBucket(lost)
		c.partitionMachines()
		c.waitInSync(survivor.node)
		c.healMachines()
		c.healBucket()
		c.waitWitnessHealthy()
		c.verify()
	})
}
