package framework

import (
	"context"
	"io/fs"
	"sync/atomic"
	"syscall"
	"time"

	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
)

const (
	// HungLatency is a write latency longer than any test.
	HungLatency = 24 * time.Hour
	// StallDetectionTime bounds the time until every monitor of an idle cluster knows about a hung disk, given
	// FrequentGenerations.
	StallDetectionTime = 13*time.Second + 500*time.Millisecond
)

// LogDisk delays or fails the Raft log writes of one monitor process.
type LogDisk struct {
	Latency      atomic.Int64
	ReadOnly     atomic.Bool
	IgnoreCancel atomic.Bool // writes continue during shutdown, as on a real disk

	broken    atomic.Bool // writes fail, but read-only checks succeed
	failProbe atomic.Bool // the disk probe's check fails; persists across restarts
	Writes    atomic.Int64

	Full atomic.Bool // writes fail with ENOSPC, as if the reserve were exhausted
}

// checkedFiles wraps the real file system for a monitor's disk probe.
type checkedFiles struct {
	disk.FS
	log *LogDisk
}

func (d *LogDisk) probedFiles() disk.FS { return checkedFiles{disk.OS(), d} }

func (f checkedFiles) OpenFile(op, name string, flag int, perm fs.FileMode) (disk.File, error) {
	if f.log.ReadOnly.Load() || f.log.failProbe.Load() {
		return nil, syscall.EROFS
	}
	return f.FS.OpenFile(op, name, flag, perm)
}

// write blocks for the current write latency or until ctx is done, and returns the injected error.
func (d *LogDisk) write(ctx context.Context) error {
	d.Writes.Add(1)
	if d.IgnoreCancel.Load() {
		ctx = context.WithoutCancel(ctx)
	}
	for start := time.Now(); time.Since(start) < time.Duration(d.Latency.Load()); {
		if wake.Sleep(ctx, 10*time.Millisecond) != nil {
			break
		}
	}
	if d.ReadOnly.Load() {
		return syscall.EROFS
	}
	if d.broken.Load() {
		return syscall.EIO
	}
	if d.Full.Load() {
		return syscall.ENOSPC
	}
	return nil
}
