package datadir

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// This file stores the newest [protocol.Generation] that the node has seen. That is the one thing that an idle node writes,
// once a minute. Replacing a file by a rename costs ext4 several times as much as overwriting it. But a power cut can
// tear a file that is overwritten.
//
// So there are two files, and they take turns. The invariant is that the file with the newest stamp is durable, and is
// not written. A torn file fails its checksum, and the other one still has the last stamp whose write had ended. Each
// file has the number of its write. The stamp's count would not do: it begins anew when a node joins another cluster.
//
// If an operator has removed stamp.json, the second file is out of date.

const (
	generationName       = "stamp.json"
	secondGenerationName = "stamp-2.json"
	// generationBytes is the size to whose multiple a stamp's file is filled with spaces, so that its size does not change.
	// It is one sector, which most disks write completely or not at all.
	generationBytes = 512
	// generationOp is the operation name of overwriting a stamp.
	generationOp = "disk probe"
)

// generationFile is the content of stamp.json and stamp-2.json.
type generationFile struct {
	fileHeader
	Generation protocol.Generation `json:"stamp"`
	Write      uint64              `json:"write,omitempty"` // counts the writes of both files, from 1
}

// GenerationStore stores the newest stamp of the registry. It is not safe for concurrent use.
type GenerationStore struct {
	dir    *Dir
	stored protocol.Generation
	writes uint64 // the highest number in the files
	next   string // the file that may be written
}

// OpenGenerations reads the stored stamp. After an error the store has no stamp, and can still be used.
func (d *Dir) OpenGenerations() (*GenerationStore, error) {
	var first, second generationFile
	firstErr := d.readOptional(generationName, &first)
	if d.readOptional(secondGenerationName, &second) != nil {
		second = generationFile{}
	}
	s := &GenerationStore{dir: d, writes: second.Write, next: generationName}
	switch {
	case firstErr != nil && second.Write == 0: // Neither file is usable.
		return s, firstErr
	case firstErr != nil || (first.Write > 0 && second.Write > first.Write): // The first file is torn, or older.
		s.stored = second.Generation
	case first.Write == 0: // The first file is missing.
		return s, nil
	default: // The first file is the newer one.
		s.stored, s.writes, s.next = first.Generation, first.Write, secondGenerationName
	}
	// The last process may have been killed before its sync. If the disk refuses this one, the next write reports that.
	_ = s.overwrite(otherGenerationName(s.next), nil)
	return s, nil
}

// checkRelease rejects a directory that version 0.1.0 used last. Only that version writes an intact stamp file without
// a write number. A missing or corrupt file is no evidence, and is left to [Dir.OpenGenerations].
func (d *Dir) checkRelease() error {
	var f generationFile
	if d.readOptional(generationName, &f) == nil && f.Format != 0 && f.Write == 0 {
		return problem.Errorf(problem.UnsupportedVersion,
			"written by version 0.1.0, which is no longer supported: upgrade the cluster to 0.2.0 first")
	}
	return nil
}

func otherGenerationName(name string) string {
	if name == generationName {
		return secondGenerationName
	}
	return generationName
}

// Generation returns the stamp that was stored last, or the zero value.
func (s *GenerationStore) Generation() protocol.Generation { return s.stored }

// Set stores a stamp durably. It writes even if the stamp is the same, so that it can serve as the probe of the disk.
//
// A disk that copies on write may be too full to overwrite a file. A new stamp then uses the reserve. The error says
// that the disk is full even if that succeeds.
func (s *GenerationStore) Set(generation protocol.Generation) error {
	b, err := encode(&generationFile{Generation: generation, Write: s.writes + 1})
	if err != nil {
		return err
	}
	b = append(b, bytes.Repeat([]byte{' '}, generationBytes-len(b)%generationBytes)...)
	d, name := s.dir, filepath.Join(s.dir.dir, s.next)
	var full error
	// An unreadable file is replaced too, because overwriting a part of a bad block would fail every time.
	if old, readErr := disk.ReadFile(d.fs, "stamp check", name); readErr != nil || len(old) != len(b) {
		err = d.writeFile(name, b)
	} else {
		err = s.overwrite(s.next, b)
		if disk.IsFull(err) && generation != s.stored {
			full = err
			err = d.reserve.Do(func() error { return s.overwrite(s.next, b) })
		}
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", s.next, err)
	}
	s.stored, s.writes, s.next = generation, s.writes+1, otherGenerationName(s.next)
	return full
}

// overwrite writes b at the start of an existing file, and syncs the file. Like [Dir.replaceFile], it does nothing if
// the data directory was replaced.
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
