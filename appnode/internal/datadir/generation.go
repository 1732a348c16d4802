package datadir

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// This file persists the latest [protocol.Generation] that the node has seen. Even an idle node writes it
// once a minute. On ext4, replacing a file by rename costs several times as much as overwriting it in place, but a
// power loss can tear an in-place write.
//
// Writes therefore alternate between two files. The invariant is that the file with the latest generation is durable
// and is not being written. A torn file fails its checksum, and the other file still contains the last completed write.
// Each file carries a write number, because the generation's own count resets when a node joins another cluster.
//
// If an operator has removed generation.json, the second file is considered stale.

const (
	generationName       = "generation.json"
	secondGenerationName = "generation-2.json"
	// Generation files are padded with spaces to a multiple of generationBytes, so that their size stays constant. It
	// is one sector, which most disks write atomically.
	generationBytes = 512
	// generationOp is the operation name for overwriting a generation file.
	generationOp = "disk probe"
)

// generationFile is the content of generation.json and generation-2.json.
type generationFile struct {
	fileHeader
	Generation protocol.Generation `json:"generation"`
	WriteSeq   uint64              `json:"write_seq,omitempty"` // write number across both files, starting at 1
}

// GenerationStore persists the latest registry generation. It is not safe for concurrent use.
type GenerationStore struct {
	dir    *Dir
	stored protocol.Generation
	writes uint64 // highest write number in either file
	next   string // file to write next
}

// OpenGenerations loads the stored generation. On error, the returned store is empty but usable.
func (d *Dir) OpenGenerations() (*GenerationStore, error) {
	var first, second generationFile
	firstErr := d.readOptional(generationName, &first)
	if d.readOptional(secondGenerationName, &second) != nil {
		second = generationFile{}
	}
	s := &GenerationStore{dir: d, writes: second.WriteSeq, next: generationName}
	switch {
	case firstErr != nil && second.WriteSeq == 0: // Neither file is usable.
		return s, firstErr
	case firstErr != nil || (first.WriteSeq > 0 && second.WriteSeq > first.WriteSeq): // The first file is torn or older.
		s.stored = second.Generation
	case first.WriteSeq == 0: // The first file is missing.
		return s, nil
	default: // The first file is newer.
		s.stored, s.writes, s.next = first.Generation, first.WriteSeq, secondGenerationName
	}
	// The previous process may have been killed before its sync. If this sync fails, the next write reports the error.
	_ = s.overwrite(otherGenerationName(s.next), nil)
	return s, nil
}

func otherGenerationName(name string) string {
	if name == generationName {
		return secondGenerationName
	}
	return generationName
}

// Generation returns the most recently stored generation, or the zero value.
func (s *GenerationStore) Generation() protocol.Generation { return s.stored }

// Set persists generation. It writes even if the value is unchanged, so that it can double as the disk probe.
//
// A full copy-on-write file system may fail to overwrite a file. Set then uses the reserve if the generation has
// changed, and returns the disk-full error even if that succeeds.
func (s *GenerationStore) Set(generation protocol.Generation) error {
	b, err := encode(&generationFile{Generation: generation, WriteSeq: s.writes + 1})
	if err != nil {
		return err
	}
	b = append(b, bytes.Repeat([]byte{' '}, generationBytes-len(b)%generationBytes)...)
	d, name := s.dir, filepath.Join(s.dir.dir, s.next)
	var fullErr error
	// Replace an unreadable file too, because a partial overwrite of a bad block would fail every time.
	if old, readErr := disk.ReadFile(d.fs, "generation check", name); readErr != nil || len(old) != len(b) {
		err = d.writeFile(name, b)
	} else {
		err = s.overwrite(s.next, b)
		if disk.IsFull(err) && generation != s.stored {
			fullErr = err
			err = d.reserve.Do(func() error { return s.overwrite(s.next, b) })
		}
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", s.next, err)
	}
	s.stored, s.writes, s.next = generation, s.writes+1, otherGenerationName(s.next)
	return fullErr
}

// overwrite writes b at the start of an existing file and syncs it. Like [Dir.replaceFile], it is a no-op if the data
// directory has been replaced.
func (s *GenerationStore) overwrite(name string, b []byte) (err error) {
	d := s.dir
	if disk.CheckPath(d.fs, op, d.LockFile(), d.lockInfo) != nil {
		return nil
	}
	f, err := d.fs.OpenFile(generationOp, filepath.Join(d.dir, name), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if _, err := f.WriteAt(b, 0); err != nil {
		return err
	}
	return f.Datasync(generationOp)
}
