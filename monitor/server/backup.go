package server

import (
	"context"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"understudy.example/pkg/sys/wake"
)

const (
	// backupFailedFile exists in the data directory while the machine's last scheduled backup has failed. The package's
	// units maintain it, as a symbolic link that dangles once the schedule is disabled.
	backupFailedFile = "backup-failed"
	// backupProbeInterval is the time between checks for that file.
	backupProbeInterval = 2 * time.Second
)

// backupProbe polls for [backupFailedFile], so that a status never waits for the disk. It is safe for concurrent use.
type backupProbe struct {
	path   string
	failed atomic.Bool
}

// newBackupProbe returns a probe that has already checked dataDir once.
func newBackupProbe(dataDir string) *backupProbe {
	p := &backupProbe{path: filepath.Join(dataDir, backupFailedFile)}
	p.check()
	return p
}

// Run polls until ctx is done. It always returns nil.
func (p *backupProbe) Run(ctx context.Context) error {
	for wake.Sleep(ctx, wake.Until(backupProbeInterval)) == nil {
		p.check()
	}
	return nil
}

// HasFailed reports whether the last scheduled backup on this machine failed.
func (p *backupProbe) HasFailed() bool { return p.failed.Load() }

func (p *backupProbe) check() {
	_, err := os.Stat(p.path)
	p.failed.Store(err == nil)
}
