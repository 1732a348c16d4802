package journal

import (
	"path/filepath"

	"understudy.example/pkg/sys/disk"
)

// CheckPlace returns an error that wraps disk.ErrGone if the file to which records are written has
// lost its name. The next start would not find them. It waits for no other call.
func (j *Journal) CheckPlace() error {
	s := j.writtenTo()
	info, err := s.file.Stat()
	if err == nil {
		err = disk.CheckPlace(j.o.FS, "journal place", filepath.Join(j.o.Dir, segmentName(s.header.generation, s.header.index)), info)
	}
	if j.isStopped() || s != j.writtenTo() { // the journal has removed it itself
		return nil
	}
	return err
}

// writtenTo returns the present segment for callers that do not hold turn.
func (j *Journal) writtenTo() *segment {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.current()
}
