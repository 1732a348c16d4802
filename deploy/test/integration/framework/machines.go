package framework

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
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
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/witness"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// Machines acts on a node and its monitor together, and on their bucket. It needs [TwoMachines].
type Machines struct{ *Cluster }

// The witness and its object store.
const (
	WitnessName = "vote"
	BucketHost  = "store"
	BucketURL   = "https://" + BucketHost + "/" + fakebucket.Bucket + "/prefix"
	// BucketDelay is the default latency of a request to the bucket.
	BucketDelay = 100 * time.Millisecond
)

// TwoMachines returns options for a cluster on BothMachines whose monitors list a bucket in -peers. WithCluster calls
// [Machines.WaitWitnessHealthy] before it starts the scenario.
func TwoMachines() Options { return Options{Nodes: 2, Monitors: 2, Witness: true} }

// Machine hosts a node and a monitor, which both advertise the machine's name. Each remains a separate host on
// the simulated network, so that per-process faults work as in any other cluster.
type Machine struct{ Name, Node, Monitor string }

// BothMachines returns the machines of [TwoMachines].
func BothMachines() []Machine {
	return []Machine{{"one", "app1", "m1"}, {"two", "app2", "m2"}}
}

// MachineHosting returns the machine that hosts a node or monitor.
func MachineHosting(process string) Machine {
	all := BothMachines()
	return all[slices.IndexFunc(all, func(m Machine) bool { return slices.Contains(m.Processes(), process) })]
}

// Processes returns the names of the machine's node and monitor.
func (s Machine) Processes() []string { return []string{s.Node, s.Monitor} }

// Other returns the other of the two machines.
func (s Machine) Other() Machine {
	return slices.DeleteFunc(BothMachines(), func(m Machine) bool { return m == s })[0]
}

// bucketStore is the object store at BucketHost. SetFaults replaces all faults, so callers must pass BucketDelay again
// to preserve it.
type bucketStore struct {
	*fakebucket.Store
	roots *x509.CertPool // contains the store's certificate
}

// AddBucketStore starts the object store and assigns the processes to their machines. It must be called before any of
// them starts.
func (c Machines) AddBucketStore() {
	c.HTTP.Aliases = map[string]string{}
	for _, m := range BothMachines() {
		c.HTTP.Aliases[NodeAt(m.Node)], c.HTTP.Aliases[MonitorAt(m.Monitor)] = NodeAt(m.Name), MonitorAt(m.Name)
	}
	for listenAddr, alias := range c.HTTP.Aliases {
		c.Net.Alias(alias, listenAddr)
	}
	for _, m := range BothMachines() {
		c.SetBucketKey(m.Monitor, fakebucket.Key)
	}
	c.Bucket = &bucketStore{Store: fakebucket.New(), roots: x509.NewCertPool()}
	c.Bucket.SetFaults(fakebucket.Faults{Delay: BucketDelay})
	certificate := c.newBucketCertificate()
	c.Bucket.roots.AddCert(certificate.Leaf)
	listener, err := c.Net.Host(BucketHost).Listen(c.T.Context(), BucketHost+":443")
	require.NoError(c.T, err)
	server := &http.Server{Handler: c.Bucket, ReadHeaderTimeout: time.Minute, ErrorLog: log.New(io.Discard, "", 0)}
	config := &tls.Config{Certificates: []tls.Certificate{certificate}, MinVersion: tls.VersionTLS13}
	serving := StartProcess(func(context.Context) error { return server.Serve(tls.NewListener(listener, config)) })
	c.T.Cleanup(func() {
		c.Bucket.Close()
		_ = server.Close() // The network is already closed.
		_ = serving.Stop()
	})
}

// WithoutClosingAlerts wraps dial so that connections to the object store send no TLS close_notify alert.
//
// net/http holds a mutex while it writes the alert, and writes on a frozen host block. Virtual time does not advance
// while another goroutine waits for that mutex, so the host would never be unfrozen. A real process does not have this
// problem because it is frozen as a whole.
func WithoutClosingAlerts(dial secure.Dial) secure.Dial {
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

func (c Machines) newBucketCertificate() tls.Certificate {
	public, private, err := ed25519.GenerateKey(nil)
	require.NoError(c.T, err)
	template := &x509.Certificate{DNSNames: []string{BucketHost}, NotAfter: time.Now().AddDate(1, 0, 0)}
	der, err := x509.CreateCertificate(rand.NewChaCha8([32]byte{}), template, template, public, private)
	require.NoError(c.T, err)
	leaf, err := x509.ParseCertificate(der)
	require.NoError(c.T, err)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private, Leaf: leaf}
}

func (c Machines) bucketKeyFile(monitor string) string {
	return filepath.Join(c.Dir, "bucket-key-"+monitor)
}

// SetBucketKey replaces the contents of a monitor's access key file.
func (c Machines) SetBucketKey(monitor, key string) {
	require.NoError(c.T, os.WriteFile(c.bucketKeyFile(monitor), []byte(key), 0o600))
}

// PowerOff simulates a power loss on m. The node's disk loses a random part of its unsynced data. The processes
// need not be running.
func (c Machines) PowerOff(m Machine) {
	c.Logs.LogAction("machine " + m.Name + " loses power")
	for _, name := range m.Processes() {
		c.Net.Host(name) // PowerOff requires a host with a process.
		c.Net.PowerOff(name)
	}
	c.Monitors.ByName[m.Monitor].Cancel()
	c.Disks.PowerLoss(m.Node, rand.New(rand.NewPCG(c.Seed, uint64(time.Now().UnixNano()))))
	_ = c.Monitors.ByName[m.Monitor].Stop() // The exit error of a crash is irrelevant.
}

// Start starts any of m's processes that are not running.
func (c Machines) Start(m Machine) {
	c.Logs.LogAction("machine " + m.Name + " starts")
	if !c.Monitors.ByName[m.Monitor].Running() {
		c.Monitors.Start(m.Monitor)
	}
	if !c.Nodes.ByName[m.Node].Running() {
		c.Nodes.Start(m.Node)
	}
	settle() // Run returns an error if it is stopped before it listens.
}

// ShutDown stops the node and then the monitor, as systemd does, and powers m off.
func (c Machines) ShutDown(m Machine) {
	c.Terminate(m.Node)
	c.Logs.LogAction(m.Monitor + " is shutting down")
	c.Monitors.Stop(m.Monitor)
	time.Sleep(10 * time.Millisecond) // Let peers see the connections close.
	c.PowerOff(m)
}

// Reboot shuts m down and starts it again after down. It does not wait for readiness.
func (c Machines) Reboot(m Machine, down time.Duration) {
	c.ShutDown(m)
	time.Sleep(down)
	c.Start(m)
}

// Partition partitions the machines from each other. Both can still reach the bucket, and the test client can
// reach both.
func (c Machines) Partition() {
	c.Logs.LogAction("the machines are partitioned")
	BetweenMachines(c.Net.CutBoth)
}

// Heal undoes [Machines.Partition].
func (c Machines) Heal() {
	c.Logs.LogAction("the partition between the machines is healed")
	BetweenMachines(c.Net.HealBoth)
}

// BetweenMachines calls do for each pair of processes on different machines.
func BetweenMachines(do func(a, b string)) {
	one := BothMachines()[0]
	for _, a := range one.Processes() {
		for _, b := range one.Other().Processes() {
			do(a, b)
		}
	}
}

// PartitionFromBucket partitions machines from the bucket. Data sent during the partition is delivered after Machines.HealBucket.
func (c Machines) PartitionFromBucket(machines ...Machine) {
	for _, m := range machines {
		c.Logs.LogAction("machine " + m.Name + " cannot reach the bucket")
		c.Net.CutBoth(m.Monitor, BucketHost)
	}
}

// HealBucket reconnects both machines to the bucket.
func (c Machines) HealBucket() {
	c.Logs.LogAction("both machines reach the bucket")
	for _, m := range BothMachines() {
		c.Net.HealBoth(m.Monitor, BucketHost)
	}
}

// WitnessInSyncNames returns the sorted monitor names in the witness object, or nil if it does not exist. It must not be
// called once a second bucket has been added, because that has its own object.
func (c Machines) WitnessInSyncNames() (names []string) {
	for name, data := range c.Bucket.Objects() {
		if !strings.HasPrefix(path.Base(name), WitnessName+"-") {
			continue
		}
		var o witness.Object
		require.NoError(c.T, json.Unmarshal(data, &o))
		for _, id := range o.InSync {
			monitor, _, _ := strings.Cut(id, "-")
			names = append(names, monitor)
		}
	}
	slices.Sort(names)
	return names
}

// WaitWitnessHealthy waits until the cluster can tolerate the loss of either machine: both nodes are in sync, the
// witness object lists two monitors, and each monitor reports that either could continue alone.
func (c Machines) WaitWitnessHealthy() {
	c.T.Helper()
	hasFault := func(m wire.MonitorStatus) bool { return !m.Reachable || m.WitnessFault != "" }
	isUnhealthyAt := func(addr string) bool {
		all := c.HTTP.ClusterAt(addr).Monitors
		return len(all) != 3 || len(all[2].InSync) != 2 || slices.ContainsFunc(all, hasFault)
	}
	c.WaitSettled("the witness is healthy", func() bool {
		return len(c.WitnessInSyncNames()) >= 2 && !slices.ContainsFunc(c.HTTP.Monitors, isUnhealthyAt)
	})
	c.WaitReplicas()
}

// PlacePrimary moves the primary to the leader's machine if withLeader is set, and to the other machine otherwise. It
// returns the primary's machine.
func (c Machines) PlacePrimary(withLeader bool) Machine {
	c.T.Helper()
	m := MachineHosting(c.Monitors.Leader())
	if !withLeader {
		m = m.Other()
	}
	if c.MapStatus().Primary != m.Node {
		c.Admin.Switchover()
	}
	require.Equal(c.T, m.Node, c.WaitReplicas().Primary)
	return m
}
