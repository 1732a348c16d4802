package integration

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/memnet"
)

// extraNode is a machine with a clone of a node's data directory.
type extraNode struct {
	*node
	original string // name of the original node
	name     string // name of the process on the clone
}

// newNode returns a node with the given disk and no process.
func newNode(mem *memdisk.Disk) *node { return &node{mem: mem, disk: memdisk.NewFaulty(mem)} }

// startClone clones the current data directory of original, and starts a second process on the clone with the given
// name and host.
func (c *cluster) startClone(original, name, host string) {
	c.logs.logAction("the directory of " + original + " is copied to " + host)
	c.extraNodes[host] = &extraNode{newNode(c.nodes[original].mem.Copy()), original, name}
	c.startExtraNode(host)
}

func (c *cluster) startExtraNode(host string) {
	extra := c.extraNodes[host]
	c.startOn(extra.node, extra.name, host)
}

func (c *cluster) crashExtraNode(host string) {
	c.logs.logAction("the process on " + host + " crashes")
	c.net.Crash(host)
	c.extraNodes[host].kill()
}

// removeExtraNode kills the process on a cloned directory and discards the clone.
func (c *cluster) removeExtraNode(host string) {
	if c.extraNodes[host].running() {
		c.crashExtraNode(host)
	}
	delete(c.extraNodes, host)
}

// moveWithClone moves a stopped node to host with a copy of its data directory, leaving the original on the old host.
func (c *cluster) moveWithClone(name, host string) {
	c.extraNodes[c.http.host(name)] = &extraNode{c.nodes[name], name, name}
	c.nodes[name] = newNode(c.nodes[name].mem.Copy())
	c.moveTo(name, host)
}

// moveTo makes a stopped node or monitor start on host from now on.
func (c *cluster) moveTo(name, host string) {
	c.logs.logAction(name + " moves to " + host)
	c.http.move(name, host)
}

// restore replaces a stopped node's disk with an earlier copy.
func (c *cluster) restore(name string, copied *memdisk.Disk) {
	c.logs.logAction(name + " gets an older copy of its directory")
	c.nodes[name] = newNode(copied.Copy())
}

// restartExited restarts nodes that have exited, wiping their disks if the error asks for an empty directory. The other
// nodes must have all the data.
func (c *cluster) restartExited() {
	for _, name := range c.nodeNames() {
		n := c.nodes[name]
		if n.running() {
			continue
		}
		empty := strings.Contains(n.err.Error(), "empty directory")
		c.crash(name)
		if empty {
			c.wipe(name)
		}
		c.start(name)
	}
}

// listFiles recursively lists the files under dir, in sorted order.
func listFiles(t *testing.T, m *memdisk.Disk, dir string) (all []string) {
	entries, err := m.ReadDir("list", dir)
	require.NoError(t, err)
	for _, e := range entries {
		name := dir + "/" + e.Name()
		if e.IsDir() {
			all = append(all, listFiles(t, m, name)...)
		} else {
			all = append(all, name)
		}
	}
	return all
}

// addAsyncStandby starts an asynchronous standby connected through l.
func (c *cluster) addAsyncStandby(name string, l memnet.Link) {
	c.opts.replicas = c.replicationFactor() // exclude it from the replication factor
	for _, host := range append(c.nodeNames(), c.monitorNames()...) {
		c.setLink(name, host, l)
	}
	c.nodes[name] = newNode(c.newDisk())
	c.start(name)
}

func (c *cluster) startAll() {
	runStaggered(c, append(c.monitorNames(), c.nodeNames()...), c.startMonitor, c.start)
	c.waitReplicas()
}

// addresses returns the addresses of all monitors and nodes.
func (c *cluster) addresses() (all []string) {
	for _, name := range c.monitorNames() {
		all = append(all, monitorAt(name))
	}
	for _, name := range c.nodeNames() {
		all = append(all, address(name))
	}
	return all
}

// terminate shuts a node down like SIGTERM, which lets it hand over first.
func (c *cluster) terminate(name string) {
	c.t.Helper()
	c.logs.logAction(name + " is shutting down")
	c.stopNode(name)
}
