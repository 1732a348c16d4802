package journal

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

const asideDir = "aside"

// asideRecords copies records to a new file in the directory aside, durably.
func (j *Journal) asideRecords(from, to protocol.Seq) (Aside, error) {
	epoch, _ := j.EpochAt(from - 1)
	after := protocol.Position{Epoch: epoch, Seq: from - 1}
	a := Aside{Records: int(to - from + 1)}
	err := j.o.writeAside(&a, fmt.Sprintf("cut-after-%s", after), j.BytesAfter(from-1), func(w io.Writer) error {
		var buf []byte
		for seq := from; seq <= to; {
			b, last, err := j.Read(seq, buf, 1<<20)
			if err != nil {
				return err
			}
			if _, err := w.Write(b); err != nil {
				return err
			}
			buf, seq = b, last+1
		}
		return nil
	})
	return a, err
}

// asideTorn copies the data after the last whole batch to a new file in the directory
// aside: from each segment the bytes up to the last one that is not zero.
func (s *scan) asideTorn() (Aside, error) {
	var a Aside
	var tail []byte
	for _, f := range s.files[s.end:] {
		b, err := disk.ReadFile(s.o.FS, "journal open", filepath.Join(s.o.Dir, f.name))
		if err != nil {
			return a, err
		}
		tail = append(tail, trimZeros(b[f.found.end:])...)
	}
	err := s.o.writeAside(&a, fmt.Sprintf("torn-after-%s", s.history.last), int64(len(tail)), func(w io.Writer) error {
		_, err := w.Write(tail)
		return err
	})
	return a, err
}

func trimZeros(b []byte) []byte {
	n := len(b)
	for n > 0 && b[n-1] == 0 {
		n--
	}
	return b[:n]
}

// writeAside writes a file of about size bytes to the directory aside, under an unused
// name, and stores the name in a. Existing files are never replaced or removed.
func (o *Options) writeAside(a *Aside, name string, size int64, fill func(io.Writer) error) error {
	return o.Reserve.Keep(size, func() error { return o.tryAside(a, name, fill) })
}

func (o *Options) tryAside(a *Aside, name string, fill func(io.Writer) error) error {
	dir := filepath.Join(o.Dir, asideDir)
	if err := disk.MakeDir(o.FS, "journal aside", dir); err != nil {
		return err
	}
	for number := 1; ; number++ {
		a.File = filepath.Join(dir, fmt.Sprintf("%s-%d", name, number))
		_, err := o.FS.Stat("journal aside", a.File)
		if errors.Is(err, fs.ErrNotExist) {
			break
		}
		if err != nil {
			return err
		}
	}
	count := &counter{}
	err := disk.Replace(o.FS, "journal aside", a.File, func(w io.Writer) error {
		count.w = w
		return fill(count)
	})
	a.Bytes = count.n
	return err
}

// counter counts the bytes that pass through it.
type counter struct {
	w io.Writer
	n int64
}

func (c *counter) Write(p []byte) (int, error) {
	n, err := c.w.Write(p)
	c.n += int64(n)
	return n, err
}
