package replica

import "time"

// IsDiskFull reports whether the disk was full at the last write attempt.
func (r *Replica) IsDiskFull() bool { return r.space.full.Load() }

// LacksSpace reports whether a write has found the disk full, and no whole batch has fitted since.
func (r *Replica) LacksSpace() bool { return r.space.lacksSpace.Load() }

// StallDuration returns how long the journal write in progress has been blocked on the disk, or 0.
func (r *Replica) StallDuration() time.Duration { return r.opts.Journal.StallDuration(time.Now()) }

// CheckDiskSpace probes whether a full disk has free space again. Without it, a replica that receives no writes would
// report a full disk forever. It may block on the disk.
func (r *Replica) CheckDiskSpace() {
	if r.IsDiskFull() || r.LacksSpace() {
		_ = r.space.probe()
	}
}

// CheckPath returns an error wrapping disk.ErrGone if the journal would not be found after a restart.
func (r *Replica) CheckPath() error { return r.opts.Journal.CheckPath() }

// MarkDataDirLost permanently stops all writes. It is called when the data directory has been deleted, renamed or
// replaced, so that writes would not survive a restart. The replica can still serve reads and be replicated from.
func (r *Replica) MarkDataDirLost() {
	r.space.dataDirLost.Store(true)
	if !r.space.full.Swap(true) {
		r.opts.OnChange()
	}
}
