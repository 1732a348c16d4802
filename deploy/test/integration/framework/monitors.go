package framework

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/protocol/registry"
)

// Monitors starts, stops and inspects the monitors, which are named m1, m2 and so on.
type Monitors struct {
	*Cluster
	ByName map[string]*Process
}

// StartFirst starts the monitor named [MonitorName].
func (c Monitors) StartFirst() { c.Start(MonitorName) }

// CrashFirst kills the monitor without a graceful shutdown.
func (c Monitors) CrashFirst() { c.Crash(MonitorName) }

// Names returns the names of all monitors, running or not.
func (c Monitors) Names() []string {
	var names []string
	for i := range max(1, c.Opts.Monitors) {
		names = append(names, fmt.Sprintf("m%d", i+1))
	}
	return names
}

// MonitorAt returns a monitor's logical API address, which only the test client can resolve.
func MonitorAt(name string) string { return name + ":8080" }

// Addresses returns the monitors' current advertised addresses.
func (c Monitors) Addresses() []string {
	var all []string
	for _, name := range c.Names() {
		all = append(all, c.HTTP.advertised(MonitorAt(name)))
	}
	return all
}

// Start starts a monitor on its data directory, without waiting for it.
func (c Monitors) Start(name string) {
	o := monitor.DefaultOptions()
	o.Name, o.Listen, o.Encryption = name, c.HTTP.Resolve(MonitorAt(name)), c.Encryption(name)
	o.Data = filepath.Join(c.Dir, name)
	o.Settings.ReplicationFactor = c.ReplicationFactor()
	if c.Opts.Settings != nil {
		c.Opts.Settings(&o.Settings)
	}
	if c.Opts.Monitors > 1 {
		for _, peer := range c.Names() {
			o.Peers = append(o.Peers, monitor.Peer{Name: peer, Address: c.HTTP.advertised(MonitorAt(peer))})
		}
		if !slices.Contains(c.Names(), name) { // a monitor that is about to be added
			o.Peers = append(o.Peers, monitor.Peer{Name: name, Address: c.HTTP.advertised(MonitorAt(name))})
		}
	}
	o.Network, o.Log = c.Network.network(name, c.HTTP.Host(name)), c.Logs.Logger()
	o.Advertise = c.HTTP.Aliases[o.Listen]
	if c.Bucket != nil && name != "m3" { // A third machine has no access key.
		o.Bucket = monitor.Bucket{KeyFile: c.Machines.bucketKeyFile(name), RootCAs: c.Bucket.roots}
	}
	if c.Opts.Witness {
		o.Peers = append(o.Peers, monitor.Peer{Name: WitnessName, Address: BucketURL})
	}
	if c.Opts.Monitor != nil {
		c.Opts.Monitor(&o)
	}
	o.BeforeEvent = func() { c.stalls.wait(name) }
	disk := new(LogDisk)
	if before := c.LogDisks[name]; before != nil {
		disk.failProbe.Store(before.failProbe.Load())
	}
	c.LogDisks[name], o.ProbedFiles = disk, disk.probedFiles()
	c.ByName[name] = StartProcess(func(ctx context.Context) error {
		time.Sleep(c.skew.Offset("start of " + name))
		o.BeforeLogWrite = func() error { return disk.write(ctx) }
		err := monitor.Run(ctx, o)
		if moved, ok := errors.AsType[monitor.MovedError](err); ok && c.HTTP.hasMoved(name) {
			o.MovedFrom = moved.Recorded // Act as the operator. After several moves, any earlier address may be recorded.
			return monitor.Run(ctx, o)
		}
		return err
	})
}

// Stop shuts a monitor down gracefully, like SIGTERM.
func (c Monitors) Stop(name string) {
	if c.ByName[name].Running() {
		require.NoError(c.T, c.ByName[name].Stop(), name)
	}
	c.Net.Crash(c.HTTP.Host(name)) // frees the address for the next process
}

// Crash kills a monitor without a graceful shutdown.
func (c Monitors) Crash(name string) {
	c.Logs.LogAction(name + " crashes")
	c.Net.Crash(c.HTTP.Host(name))
	_ = c.ByName[name].Stop() // the exit error of a crash is irrelevant
}

// Wipe gives a stopped monitor an empty disk.
func (c Monitors) Wipe(name string) {
	require.NoError(c.T, os.RemoveAll(filepath.Join(c.Dir, name)))
}

// Ready reports whether a monitor passes its readiness check.
func (c Monitors) Ready(name string) bool {
	resp := c.HTTP.SendWithin(100*time.Millisecond, http.MethodGet, MonitorAt(name)+"/readyz", "")
	return resp.Err == nil && resp.Status == http.StatusOK
}

// WaitReady waits until the named monitors are ready.
func (c Monitors) WaitReady(names ...string) {
	c.T.Helper()
	for _, name := range names {
		c.Eventually(name+" is ready", func() bool { return c.Ready(name) })
	}
}

// Leader returns the name of the monitor that claims leadership, or "".
func (c Monitors) Leader() string { return c.HTTP.Cluster().Leader }

// Followers returns all monitors except the leader.
func (c Monitors) Followers() []string {
	leader := c.Leader()
	return slices.DeleteFunc(c.Names(), func(n string) bool { return n == leader })
}

// History returns the cluster's event history from the leader.
func (c Monitors) History() []registry.HistoryEvent {
	var h registry.History
	resp := c.HTTP.Send(http.MethodGet, MonitorAt(c.Leader())+"/v1/history", "")
	require.NoError(c.T, json.Unmarshal(resp.Body, &h))
	return h.Events
}

// DataDir returns a monitor's data directory, which is on the real disk.
func (c Monitors) DataDir(name string) string { return filepath.Join(c.Dir, name) }

// RemoveFiles removes files from a stopped monitor's data directory.
func (c Monitors) RemoveFiles(name string, files ...string) {
	c.Logs.LogAction(name + " loses a part of its disk")
	for _, file := range files {
		require.NoError(c.T, os.RemoveAll(filepath.Join(c.DataDir(name), file)))
	}
}

// Copy saves a copy of a monitor's data directory for Monitors.Restore.
func (c Monitors) Copy(name string) {
	require.NoError(c.T, os.CopyFS(c.DataDir(name)+".copy", os.DirFS(c.DataDir(name))))
}

// Restore replaces a stopped monitor's data directory with the one that [Monitors.Copy] saved.
func (c Monitors) Restore(name string) {
	c.Logs.LogAction(name + " gets an older copy of its disk")
	require.NoError(c.T, os.RemoveAll(c.DataDir(name)))
	require.NoError(c.T, os.Rename(c.DataDir(name)+".copy", c.DataDir(name)))
}

// LoseRegistry crashes every monitor, wipes its disk and restarts it.
func (c Monitors) LoseRegistry() {
	c.Logs.LogAction("the registry is lost")
	for _, name := range c.Names() {
		c.Crash(name)
	}
	for _, name := range c.Names() {
		c.Wipe(name)
		c.Start(name)
	}
	c.Eventually("a leader", func() bool { return c.Leader() != "" })
	time.Sleep(2 * time.Second) // long enough for every running node to send a heartbeat
}

// monitorStalls records the time until which each monitor's event handling is stalled. It is safe for concurrent use.
type monitorStalls struct{ until sync.Map }

func (m *monitorStalls) wait(name string) {
	if until, ok := m.until.Load(name); ok {
		time.Sleep(time.Until(until.(time.Time)))
	}
}

// Stall pauses a monitor's sockets and its failover rules for d, and returns when they resume.
func (c Monitors) Stall(name string, d time.Duration) {
	c.stalls.until.Store(name, time.Now().Add(d))
	c.Freeze(name)
	time.Sleep(d)
	c.Unfreeze(name)
}

// Throttle makes the monitors alternate between stalling and running until stop is called.
func (c Monitors) Throttle(names []string, stalled, running time.Duration) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	for _, name := range names {
		wg.Go(func() {
			for ctx.Err() == nil {
				c.Stall(name, stalled)
				time.Sleep(running)
			}
		})
	}
	stop = func() {
		cancel()
		wg.Wait()
	}
	c.T.Cleanup(stop)
	return stop
}

// NewMonitor is the name of a monitor in addition to the initial three.
const NewMonitor = "m4"

// RestartAll crashes all monitors and restarts them, first calling runOffline for each if it is not nil.
func (c Monitors) RestartAll(whileStopped func(name string)) {
	for _, name := range c.Names() {
		c.Crash(name)
	}
	for _, name := range c.Names() {
		if whileStopped != nil {
			whileStopped(name)
		}
		c.Start(name)
	}
	c.Eventually("a leader", func() bool { return c.Leader() != "" })
}

// CopyRegistry copies every monitor's disk, and then lets the nodes see a newer registry generation.
func (c Monitors) CopyRegistry() {
	c.RestartAll(func(name string) {
		require.NoError(c.T, os.RemoveAll(c.DataDir(name)+".copy"))
		c.Copy(name)
	})
	time.Sleep(2 * time.Second)
}

// AwaitStaleRegistry waits until the status reports that the registry must be rebuilt.
func (c Monitors) AwaitStaleRegistry() {
	c.T.Helper()
	c.Eventually("the status recommends a rebuild", func() bool {
		return strings.Contains(c.MapStatus().Failover.Reason.Error(), "understudy cluster recover")
	})
}
