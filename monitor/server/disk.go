package server

import (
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
	// probeEvery is the interval of the disk probe.
	probeEvery = 10 * time.Second
	// probeBytes is the size of the probe: more than the registry writes for a failover.
	probeBytes = 64 << 10
	// probeLate is how long a write may take before the disk counts as failed.
	probeLate = 2 * time.Second
)

// diskProbe detects that the registry's disk cannot be written, before a failover needs it.
type diskProbe struct {
	*disk.Probe
	file    string
	log     string                // the registry's file
	opened  fs.FileInfo           // of log; nil: it was not there yet
	reserve *disk.Reserve         // disk space for the registry
	err     atomic.Pointer[error] // result of the last write
}

func newDiskProbe(dir string, reserve *disk.Reserve) *diskProbe {
	file := filepath.Join(dir, "probe")
	return &diskProbe{Probe: disk.NewProbe(disk.OS(), file), file: file, log: filepath.Join(dir, consensus.LogFile), reserve: reserve}
}

// Run probes the disk until ctx ends. It calls failed after each failed write.
func (d *diskProbe) Run(ctx context.Context, log zerolog.Logger, failed func()) error {
	for {
		err := d.Write(make([]byte, probeBytes), d.ready)
		if err == nil || disk.IsFull(err) {
			_ = os.Remove(d.file) // the next write needs room again, and the registry all that is left
		}
		if disk.IsFull(err) && d.reserve.Size() >= probeBytes {
			log.Error().Err(err).Msg("the disk is full, and only the registry's reserve is left: make room")
			err = nil
		}
		d.err.Store(&err)
		if err != nil {
			log.Error().Err(err).Msg("the disk cannot be written, so no failover is possible: make room on it")
			failed()
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(probeEvery)):
		}
	}
}

// ready checks the registry's file, and fills the reserve.
func (d *diskProbe) ready() error {
	if err := d.place(); err != nil {
		return err
	}
	return d.reserve.Fill()
}

// place returns an error if the registry's file is no longer the one that was opened. The next start
// would not find what this process has written.
func (d *diskProbe) place() error {
	if d.opened == nil {
		d.opened, _ = os.Stat(d.log) // if it fails, the next probe tries it again
		return nil
	}
	return disk.CheckPlace(disk.OS(), "disk probe", d.log, d.opened)
}

// Err returns why the disk cannot be written, or nil.
func (d *diskProbe) Err() error {
	if waiting := d.Waiting(); waiting > probeLate {
		return fmt.Errorf("%s: no answer for %s", d.file, waiting.Round(time.Second))
	}
	if err := d.err.Load(); err != nil {
		return *err
	}
	return nil
}
