package server

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"path/filepath"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/monitor/internal/consensus"
	"understudy.example/pkg/sys/disk"
)

const (
	// failoverBytes is an upper bound on what the registry writes for one failover.
	failoverBytes = 64 << 10
	// probeTimeout is how long a write may take before the disk is considered failed.
	probeTimeout = 2 * time.Second
)

// probedLog is the part of the Raft log used by the probe. Implementations must be safe for concurrent use.
type probedLog interface {
	TestWrite() error
	OldestWriteAge() time.Duration
}

// diskProbe detects an unwritable registry disk before a failover depends on it. It observes the result of every log
// write, and the leader appends an entry every minute, so it rarely needs to write itself. Err may be called
// concurrently with Run.
type diskProbe struct {
	*disk.Probe
	files   disk.FS
	logFile string        // path of the Raft log
	reserve *disk.Reserve // disk space reserved for the registry

	// log and logInfo are set by watch.
	log     probedLog
	logInfo fs.FileInfo // logFile at the time it was opened

	usingReserve bool // the disk is full, but the reserve suffices for a failover; owned by Run
}

// newDiskProbe returns a probe for a log that has not been opened yet. Only RecordWrite may be called before watch.
func newDiskProbe(files disk.FS, dir string, reserve *disk.Reserve) *diskProbe {
	d := &diskProbe{files: files, logFile: filepath.Join(dir, consensus.LogFile), reserve: reserve}
	d.Probe = disk.NewProbe(disk.ProbeOptions{
		FS:    files,
		File:  d.logFile,
		Ready: d.prepare,
		Write: func() error { return d.log.TestWrite() },
	})
	return d
}

// watch attaches the probe to the newly opened log.
func (d *diskProbe) watch(log probedLog) (err error) {
	d.log = log
	d.logInfo, err = d.files.Stat("disk check", d.logFile)
	return err
}

// Run probes the disk until ctx is done. It calls onFailure after each round that leaves Err non-nil.
func (d *diskProbe) Run(ctx context.Context, log zerolog.Logger, onFailure func()) error {
	logged := "" // last state logged, to suppress duplicates
	return d.Probe.Run(ctx, func(err error) error {
		state := fmt.Sprint(err, d.usingReserve)
		switch {
		case state == logged:
		case err != nil:
			log.Error().Err(err).Msg("disk is not writable: this monitor cannot participate in failovers")
		case d.usingReserve:
			log.Error().Msg("disk is full except for the registry's reserve: free up disk space")
		}
		logged = state
		if err != nil {
			onFailure()
		}
		return nil
	})
}

// prepare runs at the start of each round. It returns an error if the Raft log was deleted or replaced, in which case
// writes to the open file would succeed but be lost on restart.
//
// It also refills the reserve. A full disk is not an error as long as the reserve suffices for a failover. Neither is
// file descriptor exhaustion, because the log is already open.
func (d *diskProbe) prepare() error {
	if err := disk.CheckPath(d.files, "disk check", d.logFile, d.logInfo); err != nil {
		return err
	}
	err := d.reserve.Fill()
	d.usingReserve = disk.IsFull(err) && d.reserve.Size() >= failoverBytes
	if d.usingReserve || disk.IsOutOfDescriptors(err) {
		return nil
	}
	return err
}

// Err returns an error if the disk is not writable.
func (d *diskProbe) Err() error {
	if stall := max(d.StallDuration(), d.log.OldestWriteAge()); stall > probeTimeout {
		return fmt.Errorf("%s: write stalled for %s", d.logFile, stall.Round(time.Second))
	}
	return cmp.Or(d.Failure(), d.Result())
}
