package framework

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/memnet"
)

// Nodes starts, stops, clones and moves the nodes, which are named app1, app2 and so on.
type Nodes struct {
	*Cluster
	ByName map[string]*Node
}

// Node is a machine's disk and its current process, if any.
type Node struct {
	*Process
	Mem  *memdisk.Disk
	Disk *memdisk.Faulty

	boots int // how often its machine has lost power
}

// Names returns the sorted names of all nodes, running or not.
func (c Nodes) Names() []string {
	var names []string
	for name := range c.ByName {
		names = append(names, name)
	}
	slices.Sort(names)
	return names
}

// NodeAt returns the address of the named node.
func NodeAt(name string) string { return name + ":8081" }

// Start starts a node on its disk, without waiting for it.
func (c Nodes) Start(name string) { c.startOn(c.ByName[name], name, c.HTTP.Host(name)) }

// startOn starts a node process with the given name on host.
func (c Nodes) startOn(n *Node, name, host string) {
	o := appnode.DefaultOptions()
	o.Name, o.Listen, o.Encryption = name, NodeAt(host), c.Encryption(name)
	o.Advertise = c.HTTP.Aliases[o.Listen]
	o.Data, o.Files = "/data", n.Disk
	o.Monitors = c.Monitors.Addresses()
	o.SegmentBytes, o.SnapshotBytes = SegmentBytes, 4*SegmentBytes
	o.Network, o.Log = c.Network.network(name, host), c.Logs.Logger()
	o.WallClock, o.Uptime = c.Clock(host).wall, c.Clock(host).uptime
	o.BootID = fmt.Sprint(host, " ", n.boots)
	o.SharedMemory = c.Clock(host).memory
	if c.Opts.Node != nil {
		c.Opts.Node(name, &o)
	}
	c.Logs.LogAction(name + " starts on " + host)
	n.Process = StartProcess(func(ctx context.Context) error {
		time.Sleep(c.skew.Offset("start of " + name))
		return appnode.Run(ctx, o)
	})
}

// Stop shuts a node down gracefully, like SIGTERM.
func (c Nodes) Stop(name string) {
	if n := c.ByName[name]; n.Running() {
		require.NoError(c.T, n.Stop(), name)
	}
	c.Net.Crash(c.HTTP.Host(name))
}

// Crash kills a node like SIGKILL: it immediately loses access to the network and its disk.
func (c Nodes) Crash(name string) {
	c.Logs.LogAction(name + " crashes")
	c.Net.Crash(c.HTTP.Host(name))
	c.ByName[name].kill()
}

// Reboot is like [Nodes.Crash], but the node next starts in another boot of its machine.
func (c Nodes) Reboot(name string) {
	c.Crash(name)
	c.ByName[name].boots++
}

// PowerOff kills a node without closing its connections, so its peers can only time out.
func (c Nodes) PowerOff(name string) {
	c.Logs.LogAction(name + " loses power")
	c.Net.PowerOff(c.HTTP.Host(name))
	c.ByName[name].boots++
	c.ByName[name].kill()
}

// kill terminates the process. Its disk retains everything written.
func (n *Node) kill() {
	n.Mem = n.Mem.Kill()
	_ = n.Stop() // the exit error of a crash is irrelevant
	n.Disk = memdisk.NewFaulty(n.Mem)
}

// Wipe gives a stopped node an empty disk.
func (c Nodes) Wipe(name string) {
	c.ByName[name] = NewNode(c.Disks.NewDisk())
}

// ExtraNode is a machine with a clone of a node's data directory.
type ExtraNode struct {
	*Node
	Original string // name of the original node
	Name     string // name of the process on the clone
}

// NewNode returns a node with the given disk and no process.
func NewNode(mem *memdisk.Disk) *Node { return &Node{Mem: mem, Disk: memdisk.NewFaulty(mem)} }

// StartClone clones the current data directory of original, and starts a second process on the clone with the given
// name and host.
func (c Nodes) StartClone(original, name, host string) {
	c.Logs.LogAction("the directory of " + original + " is copied to " + host)
	c.ExtraNodes[host] = &ExtraNode{NewNode(c.ByName[original].Mem.Copy()), original, name}
	c.StartExtra(host)
}

// StartExtra starts the [ExtraNode] on host.
func (c Nodes) StartExtra(host string) {
	extra := c.ExtraNodes[host]
	c.startOn(extra.Node, extra.Name, host)
}

// CrashExtra kills the [ExtraNode] on host.
func (c Nodes) CrashExtra(host string) {
	c.Logs.LogAction("the process on " + host + " crashes")
	c.Net.Crash(host)
	c.ExtraNodes[host].kill()
}

// RemoveExtra kills the process on a cloned directory and discards the clone.
func (c Nodes) RemoveExtra(host string) {
	if c.ExtraNodes[host].Running() {
		c.CrashExtra(host)
	}
	delete(c.ExtraNodes, host)
}

// MoveWithClone moves a stopped node to host with a copy of its data directory, leaving the original on the old host.
func (c Nodes) MoveWithClone(name, host string) {
	c.ExtraNodes[c.HTTP.Host(name)] = &ExtraNode{c.ByName[name], name, name}
	c.ByName[name] = NewNode(c.ByName[name].Mem.Copy())
	c.MoveTo(name, host)
}

// MoveTo makes a stopped node or monitor start on host from now on.
func (c Nodes) MoveTo(name, host string) {
	c.Logs.LogAction(name + " moves to " + host)
	c.HTTP.move(name, host)
}

// Restore replaces a stopped node's disk with an earlier copy.
func (c Nodes) Restore(name string, copied *memdisk.Disk) {
	c.Logs.LogAction(name + " gets an older copy of its directory")
	c.ByName[name] = NewNode(copied.Copy())
}

// RestartExited restarts nodes that have exited, wiping their disks if the error asks for an empty directory. The other
// nodes must have all the data.
func (c Nodes) RestartExited() {
	for _, name := range c.Names() {
		n := c.ByName[name]
		if n.Running() {
			continue
		}
		empty := strings.Contains(n.Err.Error(), "empty directory")
		c.Crash(name)
		if empty {
			c.Wipe(name)
		}
		c.Start(name)
	}
}

// AddAsyncStandby starts an asynchronous standby connected through l.
func (c Nodes) AddAsyncStandby(name string, l memnet.Link) {
	c.Opts.Replicas = c.ReplicationFactor() // exclude it from the replication factor
	for _, host := range append(c.Names(), c.Monitors.Names()...) {
		c.Network.SetLink(name, host, l)
	}
	c.ByName[name] = NewNode(c.Disks.NewDisk())
	c.Start(name)
}

// AwaitExitAndRestart waits for a node to exit because its data directory is missing, and restarts it.
func (c Nodes) AwaitExitAndRestart(name string) {
	c.T.Helper()
	n := c.ByName[name]
	c.Eventually(name+" exits", func() bool { return !n.Running() })
	require.ErrorIs(c.T, n.Err, disk.ErrGone)
	c.Crash(name)
	c.Start(name)
}

// OtherHost is the host to which tests move data directories and monitors.
const OtherHost = "elsewhere"

// StartReplacement starts an empty node on a separate host, under a name that is already in use.
func (c Nodes) StartReplacement(name string) {
	c.ExtraNodes[OtherHost] = &ExtraNode{NewNode(c.Disks.NewDisk()), name, name}
	c.StartExtra(OtherHost)
}

// ReplaceDuringFreeze starts a replacement for a node while that node is frozen for two seconds.
func ReplaceDuringFreeze(c *Cluster, name string) {
	c.Freeze(name)
	c.Nodes.StartReplacement(name)
	time.Sleep(2 * time.Second)
	c.Unfreeze(name)
}

// WhileDown returns a fault that crashes a process, applies change and restarts the process.
func WhileDown(change func(c *Cluster, name string)) func(*Cluster, string) {
	return func(c *Cluster, name string) {
		CrashProcess(c, name)
		change(c, name)
		if c.Nodes.ByName[name] == nil {
			c.Monitors.Start(name)
		} else {
			c.Nodes.Start(name)
		}
	}
}
