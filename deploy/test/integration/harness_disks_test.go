package integration

import (
	"fmt"
	"math/rand/v2"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memdisk"
)

// This file injects and repairs disk faults.

// powerLoss is like powerOff, but the disk also loses unsynced data.
func (c *cluster) powerLoss(name string, rng *rand.Rand) {
	c.logs.logAction(name + " loses power and unsynced data")
	c.net.PowerOff(c.http.host(name))
	n := c.nodes[name]
	n.mem = n.mem.PowerLoss(rng)
	_ = n.stop() // the exit error of a crash is irrelevant
	n.disk = memdisk.NewFaulty(n.mem)
}

// makeReadOnly makes a node's disk reject all writes. Monitors use a real disk, so for a monitor it instead fails the
// disk probe and the current process's Raft log writes.
func (c *cluster) makeReadOnly(name string) {
	c.logs.logAction("the disk of " + name + " turns read-only")
	if n := c.nodes[name]; n != nil {
		n.mem.SetReadOnly(true)
		return
	}
	c.logDisks[name].readOnly.Store(true)
	c.logDisks[name].failProbe.Store(true)
}

// repairDisks reverts makeReadOnly on all disks.
func (c *cluster) repairDisks() {
	for _, n := range c.nodes {
		n.mem.SetReadOnly(false)
	}
	for _, extra := range c.extraNodes {
		extra.mem.SetReadOnly(false)
	}
	for _, name := range c.monitorNames() {
		c.logDisks[name].readOnly.Store(false)
		c.logDisks[name].failProbe.Store(false)
	}
}

func (c *cluster) stallDisk(name string) {
	for _, operation := range diskOperations {
		c.t.Cleanup(c.nodes[name].disk.Stall(operation))
	}
}

// breakDisk fails a node's probe writes, or all of a monitor's writes. Read-only checks still succeed.
func (c *cluster) breakDisk(name string) {
	if n := c.nodes[name]; n != nil {
		n.disk.FailAlways("disk probe", syscall.EIO)
	} else {
		c.logDisks[name].broken.Store(true)
	}
}

// slowLogs sets the Raft log write latency of the named monitors, including for writes in progress.
func (c *cluster) slowLogs(latency time.Duration, names ...string) {
	c.logs.logAction(fmt.Sprintf("a write to the logs of %v takes %s", names, latency))
	for _, name := range names {
		c.logDisks[name].latency.Store(int64(latency))
	}
}

func (c *cluster) hangLog(name string) { c.slowLogs(hungLatency, name) }

// renameDataDir renames a running node's data directory, which the node sees as a deletion.
func (c *cluster) renameDataDir(name string) {
	c.logs.logAction("the directory of " + name + " is renamed")
	require.NoError(c.t, c.nodes[name].mem.Rename("", "/data", fmt.Sprint("/elsewhere-", time.Now().UnixNano())))
}

// fillDisks fills every node's disk, as unrelated files might.
func (c *cluster) fillDisks() {
	c.logs.logAction("all disks are full")
	for _, n := range c.nodes {
		n.mem.SetCapacity(max(1, n.mem.Used()))
	}
}

func (c *cluster) freeDisks() {
	c.logs.logAction("all disks have free space")
	for _, n := range c.nodes {
		n.mem.SetCapacity(0)
	}
}
