package server

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/monitor/internal/consensus"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
)

const (
	// probeInterval is the time between two probes of the disk.
	probeInterval = 10 * time.Second
	// probeBytes is the size of a probe. It is more than the registry writes for a failover.
	probeBytes = 64 << 10
	// probeTimeout is how long a write may take before the disk counts as failed.
	probeTimeout = 2 * time.Second
)

// diskProbe detects that the registry's disk cannot be written, before a failover needs it. An idle registry rarely
// writes, so the probe writes a file of its own. Err may be called concurrently with Run.
type diskProbe struct {
	*disk.Probe
	file    string                // the path that the probe writes
	logFile string                // the path of the registry's log
	logInfo fs.FileInfo           // logFile as the probe first found it, or nil
	reserve *disk.Reserve         // the disk space that is kept for the registry
	err     atomic.Pointer[error] // the result of the last probe that had a file descriptor

	beforeWrite func() error // [Options.BeforeLogWrite]; may be nil
}

func newDiskProbe(dir string, reserve *disk.Reserve) *diskProbe {
	file := filepath.Join(dir, "probe")
	return &diskProbe{
		Probe:   disk.NewProbe(disk.OS(), file),
		file:    file,
		logFile: filepath.Join(dir, consensus.LogFile),
		reserve: reserve,
	}
}

// Run probes the disk until ctx ends, and calls failed after each probe that leaves an error in Err. A full disk is no
// error while the reserve has enough space for a failover. Nor is a lack of file descriptors: the log is open already.
func (d *diskProbe) Run(ctx context.Context, log zerolog.Logger, failed func()) error {
	for {
		err := d.Write(make([]byte, probeBytes), d.prepare)
		if err == nil || disk.IsFull(err) {
			// Overwriting the file would succeed on a full disk, and the registry needs the space that is left.
			_ = os.Remove(d.file)
		}
		if disk.IsFull(err) && d.reserve.Size() >= probeBytes {
			log.Error().Err(err).Msg("the disk is full, and only the registry's reserve is left: make room")
			err = nil
		}
		if disk.IsOutOfDescriptors(err) {
			log.Warn().Err(err).Msg("disk not probed")
		} else {
			d.err.Store(&err)
		}
		if err := d.Err(); err != nil {
			log.Error().Err(err).Msg("the disk cannot be written, so this monitor takes no part in a failover")
			failed()
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(probeInterval)):
		}
	}
}

// prepare runs before each write of the probe. It checks the registry's log, and refills the reserve.
func (d *diskProbe) prepare() error {
	if d.beforeWrite != nil {
		if err := d.beforeWrite(); err != nil {
			return err
		}
	}
	if err := d.checkLogFile(); err != nil {
		return err
	}
	return d.reserve.Fill()
}

// checkLogFile returns an error if the registry's log was deleted or replaced. Writes to the open file would still
// succeed, but the next start would not find them.
func (d *diskProbe) checkLogFile() error {
	if d.logInfo == nil {
		d.logInfo, _ = os.Stat(d.logFile) // If this fails, the next probe tries again.
		return nil
	}
	return disk.CheckPath(disk.OS(), "disk probe", d.logFile, d.logInfo)
}

// Err returns why the disk cannot be written, or nil.
func (d *diskProbe) Err() error {
	if waiting := d.Waiting(); waiting > probeTimeout {
		return fmt.Errorf("%s: no answer for %s", d.file, waiting.Round(time.Second))
	}
	if err := d.err.Load(); err != nil {
		return cmp.Or(d.Failure(), *err)
	}
	return nil
}
