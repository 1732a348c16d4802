package integration

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/protocol/registry"
)

func (c *cluster) monitorNames() []string {
	var names []string
	for i := range max(1, c.opts.monitors) {
		names = append(names, fmt.Sprintf("m%d", i+1))
	}
	return names
}

// monitorAt returns a monitor's logical API address, which only the test client can resolve.
func monitorAt(name string) string { return name + ":8080" }

// monitorAddresses returns the monitors' current advertised addresses.
func (c *cluster) monitorAddresses() []string {
	var all []string
	for _, name := range c.monitorNames() {
		all = append(all, c.http.advertised(monitorAt(name)))
	}
	return all
}

func (c *cluster) startMonitor(name string) {
	o := monitor.DefaultOptions()
	o.Name, o.Listen, o.Encryption = name, c.http.resolve(monitorAt(name)), c.encryption(name)
	o.Data = filepath.Join(c.dir, name)
	o.Settings.ReplicationFactor = c.replicationFactor()
	if c.opts.settings != nil {
		c.opts.settings(&o.Settings)
	}
	if c.opts.monitors > 1 {
		for _, peer := range c.monitorNames() {
			o.Peers = append(o.Peers, monitor.Peer{Name: peer, Address: c.http.advertised(monitorAt(peer))})
		}
		if !slices.Contains(c.monitorNames(), name) { // a monitor that is about to be added
			o.Peers = append(o.Peers, monitor.Peer{Name: name, Address: c.http.advertised(monitorAt(name))})
		}
	}
	o.Network, o.Log = c.network(name, c.http.host(name)), c.logs.logger()
	o.Advertise = c.http.aliases[o.Listen]
	if c.bucket != nil && name != "m3" { // A third machine has no access key.
		o.Bucket = monitor.Bucket{KeyFile: c.bucketKeyFile(name), RootCAs: c.bucket.roots}
	}
	if c.opts.witness {
		o.Peers = append(o.Peers, monitor.Peer{Name: witnessName, Address: bucketURL})
	}
	if c.opts.monitor != nil {
		c.opts.monitor(&o)
	}
	o.BeforeEvent = func() { c.stalls.wait(name) }
	disk := new(logDisk)
	if before := c.logDisks[name]; before != nil {
		disk.failProbe.Store(before.failProbe.Load())
	}
	c.logDisks[name], o.ProbedFiles = disk, disk.probedFiles()
	c.monitors[name] = startProcess(func(ctx context.Context) error {
		time.Sleep(c.skew.Offset("start of " + name))
		o.BeforeLogWrite = func() error { return disk.write(ctx) }
		err := monitor.Run(ctx, o)
		if moved, ok := errors.AsType[monitor.MovedError](err); ok && c.http.hasMoved(name) {
			o.MovedFrom = moved.Recorded // Act as the operator. After several moves, any earlier address may be recorded.
			return monitor.Run(ctx, o)
		}
		return err
	})
}

// stopMonitor shuts a monitor down gracefully, like SIGTERM.
func (c *cluster) stopMonitor(name string) {
	if c.monitors[name].running() {
		require.NoError(c.t, c.monitors[name].stop(), name)
	}
	c.net.Crash(c.http.host(name)) // frees the address for the next process
}

// crashMonitor kills a monitor without a graceful shutdown.
func (c *cluster) crashMonitor(name string) {
	c.logs.logAction(name + " crashes")
	c.net.Crash(c.http.host(name))
	_ = c.monitors[name].stop() // the exit error of a crash is irrelevant
}

// wipeMonitor gives a stopped monitor an empty disk.
func (c *cluster) wipeMonitor(name string) {
	require.NoError(c.t, os.RemoveAll(filepath.Join(c.dir, name)))
}

// ready reports whether a monitor passes its readiness check.
func (c *cluster) ready(name string) bool {
	resp := c.http.sendWithin(100*time.Millisecond, http.MethodGet, monitorAt(name)+"/readyz", "")
	return resp.err == nil && resp.status == http.StatusOK
}

func (c *cluster) waitReady(names ...string) {
	c.t.Helper()
	for _, name := range names {
		c.eventually(name+" is ready", func() bool { return c.ready(name) })
	}
}

// leader returns the name of the monitor that claims leadership, or "".
func (c *cluster) leader() string { return c.http.cluster().Leader }

// followers returns all monitors except the leader.
func (c *cluster) followers() []string {
	leader := c.leader()
	return slices.DeleteFunc(c.monitorNames(), func(n string) bool { return n == leader })
}

// history returns the cluster's event history from the leader.
func (c *cluster) history() []registry.HistoryEvent {
	var h registry.History
	resp := c.http.send(http.MethodGet, monitorAt(c.leader())+"/v1/history", "")
	require.NoError(c.t, json.Unmarshal(resp.body, &h))
	return h.Events
}

func (c *cluster) monitorDir(name string) string { return filepath.Join(c.dir, name) }

// removeMonitorFiles removes files from a stopped monitor's data directory.
func (c *cluster) removeMonitorFiles(name string, files ...string) {
	c.logs.logAction(name + " loses a part of its disk")
	for _, file := range files {
		require.NoError(c.t, os.RemoveAll(filepath.Join(c.monitorDir(name), file)))
	}
}

// copyMonitor saves a copy of a monitor's data directory for restoreMonitor.
func (c *cluster) copyMonitor(name string) {
	require.NoError(c.t, os.CopyFS(c.monitorDir(name)+".copy", os.DirFS(c.monitorDir(name))))
}

func (c *cluster) restoreMonitor(name string) {
	c.logs.logAction(name + " gets an older copy of its disk")
	require.NoError(c.t, os.RemoveAll(c.monitorDir(name)))
	require.NoError(c.t, os.Rename(c.monitorDir(name)+".copy", c.monitorDir(name)))
}

// loseRegistry crashes every monitor, wipes its disk and restarts it.
func (c *cluster) loseRegistry() {
	c.logs.logAction("the registry is lost")
	for _, name := range c.monitorNames() {
		c.crashMonitor(name)
	}
	for _, name := range c.monitorNames() {
		c.wipeMonitor(name)
		c.startMonitor(name)
	}
	c.eventually("a leader", func() bool { return c.leader() != "" })
	time.Sleep(2 * time.Second) // long enough for every running node to send a heartbeat
}
