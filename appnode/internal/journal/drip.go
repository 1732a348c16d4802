package journal

import (
	"fmt"
	"sync/atomic"
	"time"

	"understudy.example/pkg/sys/disk"
)

const (
	// dripBytes is how much of a snapshot file is written between two syncs. A sync of
	// records waits for at most that much.
	dripBytes = 1 << 20
	// dripEvery is the least time for one part of a gentle file, which limits it to 128
	// MiB a second.
	dripEvery = 8 * time.Millisecond
	// dripRest bounds the pause after a part.
	dripRest = 100 * time.Millisecond
)

// drip writes a long file without blocking the syncs of records for long. It writes in
// parts, and syncs each before the next. In gentle mode it also pauses after each part
// for as long as the part took, at most dripRest. So the disk has at least half of its
// time for other writes, unless it is overloaded.
type drip struct {
	file  disk.File
	op    string
	hurry *atomic.Bool // nil: not gentle; otherwise gentle until it is set
	waits int          // bytes that are not synced yet
	began time.Time    // when the present part began
}

func (d *drip) Write(p []byte) (int, error) {
	if d.waits == 0 {
		d.began = time.Now()
	}
	n, err := d.file.Write(p)
	if d.waits += n; err != nil || d.waits < dripBytes {
		return n, err
	}
	d.waits = 0
	if err := d.file.Datasync(d.op); err != nil {
		return n, fmt.Errorf("sync a part: %w", err)
	}
	if d.hurry != nil && !d.hurry.Load() {
		time.Sleep(min(max(time.Since(d.began), dripEvery), dripRest))
	}
	return n, nil
}
