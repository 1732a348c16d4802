package journal

import (
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// scan is the result of reading a journal's files. It changes nothing on disk.
type scan struct {
	o          *Options
	generation uint64
	snapshot   *Meta
	files      []scanned // the valid segments, oldest first
	leftovers  []string  // names of files that are not valid any more
	history    history
	end        int // index in files of the segment where the records end
	torn       bool
}

type scanned struct {
	header segmentHeader
	name   string
	size   int64
	found  found
}

// scanDir reads the journal's directory. If the files are damaged, the error is a
// *corruption.
func scanDir(o *Options) (*scan, error) {
	s := &scan{o: o, generation: 1}
	meta, generation, err := o.checkSnapshot()
	switch {
	case err == nil:
		s.snapshot, s.generation = &meta, generation
	case !errors.Is(err, ErrNoSnapshot):
		return nil, err
	}
	indexes, err := s.list()
	if err != nil {
		return nil, err
	}
	s.history = history{mapID: o.Map}
	if s.snapshot != nil {
		s.history.known = meta.Position
		s.history.boundaries = meta.Boundaries
		s.history.commit = meta.Position.Seq
	}
	if err := s.walkAll(indexes); err != nil {
		return nil, err
	}
	return s, s.judge()
}

// list returns the indexes of the valid segments: those of the snapshot's generation,
// back from the newest one to the first gap. All other files were left over by
// interrupted operations.
func (s *scan) list() (indexes []uint64, err error) {
	names, err := s.o.FS.ReadDir("journal open", s.o.Dir)
	if err != nil {
		return nil, err
	}
	others := false
	for _, n := range names {
		g, i, ok := parseSegmentName(n.Name())
		switch {
		case ok && g == s.generation:
			indexes = append(indexes, i)
		case ok || strings.HasSuffix(n.Name(), disk.TempSuffix):
			others = others || ok
			s.leftovers = append(s.leftovers, n.Name())
		}
	}
	if len(indexes) == 0 && s.o.Existing && s.snapshot == nil {
		return nil, corrupt("its files are gone: it was made here, and no segment is left of it")
	}
	if len(indexes) == 0 && (others || s.snapshot != nil) {
		return nil, corrupt("no segment of generation %d is there, to which the snapshot belongs", s.generation)
	}
	slices.Sort(indexes)
	// If a crash interrupted the removal of old segments, any of them may still exist.
	for i := len(indexes) - 1; i > 0; i-- {
		if indexes[i-1] != indexes[i]-1 {
			for _, old := range indexes[:i] {
				s.leftovers = append(s.leftovers, segmentName(s.generation, old))
			}
			return indexes[i:], nil
		}
	}
	return indexes, nil
}

// walkAll reads the segments in order, up to the end of the records.
func (s *scan) walkAll(indexes []uint64) error {
	ended := false
	for _, index := range indexes {
		f := scanned{name: segmentName(s.generation, index)}
		b, err := disk.ReadFile(s.o.FS, "journal open", filepath.Join(s.o.Dir, f.name))
		if err != nil {
			return err
		}
		if f.header, err = parseSegmentHeader(f.name, b); err != nil {
			return err
		}
		if f.header.generation != s.generation || f.header.index != index {
			return corrupt("%s says that it is %s", f.name, segmentName(f.header.generation, f.header.index))
		}
		if f.header.mapID != s.o.Map {
			return fmt.Errorf("%s belongs to map %d, not to map %d", f.name, f.header.mapID, s.o.Map)
		}
		f.size = int64(len(b))
		before := s.history.last
		f.found = walk(b, f.header.seed(), &s.history)
		if f.found.foreign != nil {
			return fmt.Errorf("%s, after %s: %w", f.name, s.history.last, f.found.foreign)
		}
		if ended && f.found.any() {
			return corrupt("records after %s are damaged, and %s was written later", before, f.name)
		}
		if f.found.later {
			return corrupt("records after %s are damaged, and later ones in %s are not", s.history.last, f.name)
		}
		s.files = append(s.files, f)
		if f.found.any() {
			s.end = len(s.files) - 1
		}
		ended = ended || f.found.tail
	}
	return nil
}

// judge returns a *corruption if the records cannot be trusted.
func (s *scan) judge() error {
	var begin, beyond protocol.Seq
	for _, f := range s.files {
		s.torn = s.torn || f.found.tail
		beyond = max(beyond, f.found.beyond)
		if begin == 0 {
			begin = f.found.first()
		}
	}
	known, last := s.history.known.Seq, s.history.last.Seq
	if begin == 0 {
		last = known
	}
	switch {
	case begin > known+1:
		return corrupt("the journal begins at record %d, and nothing is left of those from %d on", begin, known+1)
	case last < known:
		return corrupt("the journal ends at record %d, and the snapshot shows that %d was committed", last, known)
	case last < beyond:
		return corrupt("the journal ends at record %d, and a later one shows that %d was committed", last, beyond)
	}
	if begin == 0 {
		s.history.last = s.history.known
	}
	return nil
}

// checkSnapshot reads the whole snapshot and verifies its checksum.
func (o *Options) checkSnapshot() (Meta, uint64, error) {
	f, err := openSnapshotFile(o, "journal open")
	if err != nil {
		return Meta{}, 0, err
	}
	_, err = io.Copy(io.Discard, f)
	if cerr := f.Close(); err == nil {
		err = cerr
	}
	return f.meta, f.generation, err
}
