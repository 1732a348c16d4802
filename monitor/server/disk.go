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
	// failoverBytes is more than the registry writes for a failover.
	failoverBytes = 64 << 10
	// probeTimeout is how long a write may take before the disk counts as failed.
	probeTimeout = 2 * time.Second
)

// probedLog is the registry's log, as the probe needs it. Its methods may be called concurrently.
type probedLog interface {
	TestWrite() error
	Waited() time.Duration
}

// diskProbe detects that the registry's disk cannot be written, before a failover needs it. It gets the result of each
// write to the log, and the leader adds an entry every minute. So it rarely makes a write of its own. Err may be called
// concurrently with Run.
type diskProbe struct {
	*disk.Probe
	files   disk.FS
	logFile string        // the path of the registry's log
	reserve *disk.Reserve // the disk space that is kept for the registry

	// watch sets these two fields.
	log     probedLog
	logInfo fs.FileInfo // logFile as it was opened

	usesReserve bool // the disk is full, and the reserve is enough for a failover; belongs to Run
}

// newDiskProbe returns a probe for a log that is not open yet. Only NoteWrite may be called before watch.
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

// watch gives the probe the log, which has just been opened.
func (d *diskProbe) watch(log probedLog) (err error) {
	d.log = log
	d.logInfo, err = d.files.Stat("disk check", d.logFile)
	return err
}

// Run probes the disk until ctx ends, and calls failed after each round that leaves an error in Err.
func (d *diskProbe) Run(ctx context.Context, log zerolog.Logger, failed func()) error {
	logged := "" // a state that lasts is logged once
	return d.Probe.Run(ctx, func(err error) error {
		state := fmt.Sprint(err, d.usesReserve)
		switch {
		case state == logged:
		case err != nil:
			log.Error().Err(err).Msg("disk is not writable: this monitor cannot participate in failovers")
		case d.usesReserve:
			log.Error().Msg("disk is full except for the registry's reserve: free up disk space")
		}
		logged = state
		if err != nil {
			failed()
		}
		return nil
	})
}

// prepare begins each round. It returns an error if the registry's log was deleted or replaced: writes to the open
// file would still succeed, but the next start would not find them.
//
// It also refills the reserve. A full disk is no error while the reserve has enough space for a failover. Nor is a
// lack of file descriptors: the log is open already.
func (d *diskProbe) prepare() error {
	if err := disk.CheckPath(d.files, "disk check", d.logFile, d.logInfo); err != nil {
		return err
	}
	err := d.reserve.Fill()
	d.usesReserve = disk.IsFull(err) && d.reserve.Size() >= failoverBytes
	if d.usesReserve || disk.IsOutOfDescriptors(err) {
		return nil
	}
	return err
}

// Err returns why the disk cannot be written, or nil.
func (d *diskProbe) Err() error {
	if waiting := max(d.Waiting(), d.log.Waited()); waiting > probeTimeout {
		return fmt.Errorf("%s: write stalled for %s", d.logFile, waiting.Round(time.Second))
	}
	return cmp.Or(d.Failure(), d.Result())
}
