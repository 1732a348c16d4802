package framework

import (
	"fmt"
	"math/rand/v2"
	"os"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

// Disks injects storage faults into nodes and monitors.
type Disks struct{ *Cluster }

// This file injects and repairs disk faults.

// NewDisk returns an empty disk of the cluster's kind.
func (c Disks) NewDisk() *memdisk.Disk {
	m := memdisk.New()
	if c.Opts.CopyOnWrite {
		m.CopyOnWrite()
	}
	return m
}

// PowerLoss is like Nodes.PowerOff, but the disk also loses unsynced data.
func (c Disks) PowerLoss(name string, rng *rand.Rand) {
	c.Logs.LogAction(name + " loses power and unsynced data")
	c.Net.PowerOff(c.HTTP.Host(name))
	n := c.Nodes.ByName[name]
	n.boots++
	n.Mem = n.Mem.PowerLoss(rng)
	_ = n.Stop() // the exit error of a crash is irrelevant
	n.Disk = memdisk.NewFaulty(n.Mem)
}

// MakeReadOnly makes a node's disk reject all writes. Monitors use a real disk, so for a monitor it instead fails the
// disk probe and the current process's Raft log writes.
func (c Disks) MakeReadOnly(name string) {
	c.Logs.LogAction("the disk of " + name + " turns read-only")
	if n := c.Nodes.ByName[name]; n != nil {
		n.Mem.SetReadOnly(true)
		return
	}
	c.LogDisks[name].ReadOnly.Store(true)
	c.LogDisks[name].failProbe.Store(true)
}

// RepairAll reverts Disks.MakeReadOnly on all disks.
func (c Disks) RepairAll() {
	for _, n := range c.Nodes.ByName {
		n.Mem.SetReadOnly(false)
	}
	for _, extra := range c.ExtraNodes {
		extra.Mem.SetReadOnly(false)
	}
	for _, name := range c.Monitors.Names() {
		c.LogDisks[name].ReadOnly.Store(false)
		c.LogDisks[name].failProbe.Store(false)
	}
}

// Stall blocks a node's [DiskOperations].
func (c Disks) Stall(name string) {
	for _, operation := range DiskOperations {
		c.T.Cleanup(c.Nodes.ByName[name].Disk.Stall(operation))
	}
}

// Break fails a node's probe writes, or all of a monitor's writes. Read-only checks still succeed.
func (c Disks) Break(name string) {
	if n := c.Nodes.ByName[name]; n != nil {
		n.Disk.FailAlways("disk probe", syscall.EIO)
	} else {
		c.LogDisks[name].broken.Store(true)
	}
}

// SlowLogs sets the Raft log write latency of the named monitors, including for writes in progress.
func (c Disks) SlowLogs(latency time.Duration, names ...string) {
	c.Logs.LogAction(fmt.Sprintf("a write to the logs of %v takes %s", names, latency))
	for _, name := range names {
		c.LogDisks[name].Latency.Store(int64(latency))
	}
}

// HangLog makes a monitor's Raft log writes take [HungLatency].
func (c Disks) HangLog(name string) { c.SlowLogs(HungLatency, name) }

// RenameDataDir renames a running node's data directory, which the node sees as a deletion.
func (c Disks) RenameDataDir(name string) {
	c.Logs.LogAction("the directory of " + name + " is renamed")
	require.NoError(c.T, c.Nodes.ByName[name].Mem.Rename("", "/data", fmt.Sprint("/elsewhere-", time.Now().UnixNano())))
}

// FillAll fills every node's disk, as unrelated files might.
func (c Disks) FillAll() {
	c.Logs.LogAction("all disks are full")
	for _, n := range c.Nodes.ByName {
		n.Mem.SetCapacity(max(1, n.Mem.Used()))
	}
}

// FreeAll undoes [Disks.FillAll].
func (c Disks) FreeAll() {
	c.Logs.LogAction("all disks have free space")
	for _, n := range c.Nodes.ByName {
		n.Mem.SetCapacity(0)
	}
}

// ListFiles recursively lists the files under dir, in sorted order.
func ListFiles(t *testing.T, m *memdisk.Disk, dir string) (all []string) {
	entries, err := m.ReadDir("list", dir)
	require.NoError(t, err)
	for _, e := range entries {
		name := dir + "/" + e.Name()
		if e.IsDir() {
			all = append(all, ListFiles(t, m, name)...)
		} else {
			all = append(all, name)
		}
	}
	return all
}

// AllocateOperation is the disk operation that fails when the disk is full.
const AllocateOperation = "journal prepare"

// DiskOperations lists the node disk operations that failOnce can fail.
var DiskOperations = []string{
	"datadir", "journal sync", "journal segment write", "journal prepare", "journal trim", "journal snapshot",
	"journal install", "journal open", "disk probe",
}

// LastWriteDelay is how long processes may keep writing to disk after the last cluster change.
const LastWriteDelay = 2500 * time.Millisecond

const (
	// SlowFlush is slow enough to be reported, but lets a standby stay in sync.
	SlowFlush = 150 * time.Millisecond
	// SlowDiskDetectionDelay is long enough for a node to confirm a change in its disk's speed after one flush.
	SlowDiskDetectionDelay = 35 * time.Second
)

// SetFlushLatency delays each of a node's flushes, or none if latency is 0.
func (c Disks) SetFlushLatency(name string, latency time.Duration) {
	c.Nodes.ByName[name].Disk.Slow("journal sync", latency)
	c.Nodes.ByName[name].Disk.Slow("disk probe", latency/2) // A probe makes two delayed calls.
}

// SlowFlushes returns a fault that delays a node's flushes. One write reveals it sooner than the disk probe would.
func SlowFlushes(latency time.Duration) func(*Cluster, string) {
	return func(c *Cluster, name string) {
		time.Sleep(LastWriteDelay + SettleDelay) // Keep earlier, fast flushes out of the average.
		c.Disks.SetFlushLatency(name, latency)
		c.Clients.MustPut("flush", "v")
	}
}

// DelayOneFlush makes a node's disk very slow for one flush.
func DelayOneFlush(c *Cluster, name string) {
	SlowFlushes(3*SlowFlush)(c, name)
	c.Disks.SetFlushLatency(name, 0)
}

// SlowFS adds latency to every fsync.
type SlowFS struct {
	disk.FS
	Wait *atomic.Int64
}

// OpenFile implements [disk.FS].
func (s SlowFS) OpenFile(op, name string, flag int, perm os.FileMode) (disk.File, error) {
	f, err := s.FS.OpenFile(op, name, flag, perm)
	return slowFile{f, s.Wait}, err
}

type slowFile struct {
	disk.File
	wait *atomic.Int64
}

func (f slowFile) Datasync(op string) error {
	time.Sleep(time.Duration(f.wait.Load()))
	return f.File.Datasync(op)
}

// CountFiles returns the number of entries in a node's directory, or 0 if it does not exist.
func (c Disks) CountFiles(name, dir string) int {
	entries, _ := c.Nodes.ByName[name].Mem.ReadDir("look", dir)
	return len(entries)
}
