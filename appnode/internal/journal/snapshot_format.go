package journal

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"understudy.example/pkg/protocol"
)

// The snapshot format is self-delimiting, and is the same on disk and on the wire. Integers are little-endian:
//
//	header   magic, format u32, generation u64, checksum u32 of the header
//	meta     length u32, then a Meta as JSON
//	state    chunks, each a length u32 and that many bytes, terminated by an empty chunk
//	trailer  state length u64, checksum u32 of everything after the header
//
// The generation is meaningful only on the local disk, and is 0 on the wire. The trailer's checksum excludes the
// header, so a receiver can replace the header and copy the rest verbatim.
const (
	snapshotMagic      = "UNDERSNP"
	snapshotHeaderSize = 24
	chunkSize          = 64 << 10
	maxMetaBytes       = 16 << 20
)

// Meta is a snapshot's metadata.
type Meta struct {
	Cluster  string            `json:"cluster"`
	Map      protocol.MapID    `json:"map"`
	Position protocol.Position `json:"position"` // last included record
	MapTime  int64             `json:"map_time"` // Unix nanoseconds
	// Boundaries lists all epoch boundaries up to Position. The journal sets it when writing a snapshot.
	Boundaries []protocol.Boundary `json:"boundaries"`
}

// check returns an error unless the boundaries start at record 1, are strictly increasing, and end with Position's
// epoch.
func (m *Meta) check() error {
	if len(m.Boundaries) == 0 || m.Boundaries[0].First != 1 {
		return fmt.Errorf("epoch boundaries of snapshot at %s do not start at record 1", m.Position)
	}
	var prev protocol.Boundary
	for _, b := range m.Boundaries {
		if b.Epoch <= prev.Epoch || b.First <= prev.First {
			return fmt.Errorf("epoch %d of the snapshot at %s does not follow epoch %d",
				b.Epoch, m.Position, prev.Epoch)
		}
		prev = b
	}
	if prev.Epoch != m.Position.Epoch || prev.First > m.Position.Seq {
		return fmt.Errorf("snapshot position %s does not match its last epoch %d, which starts at record %d",
			m.Position, prev.Epoch, prev.First)
	}
	return nil
}

func encodeSnapshotHeader(generation uint64) []byte {
	b := make([]byte, snapshotHeaderSize)
	copy(b, snapshotMagic)
	binary.LittleEndian.PutUint32(b[8:], format)
	binary.LittleEndian.PutUint64(b[12:], generation)
	binary.LittleEndian.PutUint32(b[20:], crc32.Checksum(b[:20], castagnoli))
	return b
}

func parseSnapshotHeader(b []byte) (generation uint64, err error) {
	sum := binary.LittleEndian.Uint32(b[20:])
	if string(b[:8]) != snapshotMagic || crc32.Checksum(b[:20], castagnoli) != sum {
		return 0, corrupt("snapshot header is corrupt")
	}
	if v := binary.LittleEndian.Uint32(b[8:]); v != format {
		return 0, formatError("snapshot", v)
	}
	return binary.LittleEndian.Uint64(b[12:]), nil
}

// encodeSnapshot writes a complete snapshot to w, calling state to serialize the map's state.
func encodeSnapshot(w io.Writer, generation uint64, m Meta, state func(io.Writer) error) error {
	if err := m.check(); err != nil {
		return err
	}
	meta, err := json.Marshal(m)
	if err != nil {
		return fmt.Errorf("encode snapshot meta: %w", err)
	}
	if len(meta) > maxMetaBytes {
		return fmt.Errorf("snapshot metadata of %d bytes "+
			"exceeds the limit of %d: too many epochs", len(meta), maxMetaBytes)
	}
	if _, err := w.Write(encodeSnapshotHeader(generation)); err != nil {
		return err
	}
	c := &chunkWriter{w: w, buf: make([]byte, 4, 4+chunkSize)}
	if err := c.emit(append(binary.LittleEndian.AppendUint32(nil, uint32(len(meta))), meta...)); err != nil {
		return err
	}
	if err := state(c); err != nil {
		return err
	}
	return c.finish()
}

// chunkWriter writes a snapshot's chunks and trailer. Chunking allows the state to be streamed without knowing its
// length in advance.
type chunkWriter struct {
	w     io.Writer
	buf   []byte // 4-byte length prefix, then the current chunk
	sum   uint32 // running checksum
	total uint64 // state bytes written
}

func (c *chunkWriter) Write(p []byte) (int, error) {
	n := len(p)
	for len(p) > 0 {
		size := min(len(p), cap(c.buf)-len(c.buf))
		c.buf = append(c.buf, p[:size]...)
		p = p[size:]
		if len(c.buf) == cap(c.buf) {
			if err := c.flush(); err != nil {
				return 0, err
			}
		}
	}
	c.total += uint64(n)
	return n, nil
}

// flush writes the buffered chunk, even if it is empty.
func (c *chunkWriter) flush() error {
	binary.LittleEndian.PutUint32(c.buf, uint32(len(c.buf)-4))
	err := c.emit(c.buf)
	c.buf = c.buf[:4]
	return err
}

// emit writes b and adds it to the checksum.
func (c *chunkWriter) emit(b []byte) error {
	c.sum = crc32.Update(c.sum, castagnoli, b)
	_, err := c.w.Write(b)
	return err
}

// finish writes the remaining state, the terminating chunk and the trailer.
func (c *chunkWriter) finish() error {
	if len(c.buf) > 4 {
		if err := c.flush(); err != nil {
			return err
		}
	}
	if err := c.flush(); err != nil { // empty terminating chunk
		return err
	}
	if err := c.emit(binary.LittleEndian.AppendUint64(nil, c.total)); err != nil {
		return err
	}
	_, err := c.w.Write(binary.LittleEndian.AppendUint32(nil, c.sum))
	return err
}

// decoder reads a snapshot's state and verifies the trailing checksum. It never reads past the trailer. readHeader must
// be called before the first Read.
type decoder struct {
	r          io.Reader
	generation uint64
	meta       Meta
	sum        uint32 // running checksum
	total      uint64 // state bytes read
	remaining  int    // unread bytes in the current chunk
	err        error  // sticky Read error; io.EOF after a valid trailer
}

// readHeader reads the header and metadata into d.generation and d.meta.
func (d *decoder) readHeader() error {
	header := make([]byte, snapshotHeaderSize)
	if _, err := io.ReadFull(d.r, header); err != nil {
		return eofAsCorruption(err)
	}
	var err error
	if d.generation, err = parseSnapshotHeader(header); err != nil {
		return err
	}
	var size [4]byte
	if err := d.readFull(size[:]); err != nil {
		return err
	}
	n := binary.LittleEndian.Uint32(size[:])
	if n > maxMetaBytes {
		return corrupt("snapshot metadata length %d exceeds the limit of %d", n, maxMetaBytes)
	}
	meta := make([]byte, n)
	if err := d.readFull(meta); err != nil {
		return err
	}
	if err := json.Unmarshal(meta, &d.meta); err != nil {
		return corrupt("invalid snapshot metadata: %v", err)
	}
	if err := d.meta.check(); err != nil {
		return corrupt("%v", err)
	}
	return nil
}

// Read implements io.Reader. It returns io.EOF only if the snapshot was complete and
// valid.
func (d *decoder) Read(p []byte) (int, error) {
	if d.remaining == 0 && d.err == nil {
		d.err = d.nextChunk()
	}
	if d.err != nil {
		return 0, d.err
	}
	n, err := d.r.Read(p[:min(len(p), d.remaining)])
	d.sum = crc32.Update(d.sum, castagnoli, p[:n])
	d.total += uint64(n)
	d.remaining -= n
	if err != nil && (n == 0 || !errors.Is(err, io.EOF)) {
		d.err = eofAsCorruption(err)
		return n, d.err
	}
	return n, nil
}

// nextChunk advances to the next chunk. After the last one, it reads the trailer and returns io.EOF if the checksum
// matches.
func (d *decoder) nextChunk() error {
	var size [4]byte
	if err := d.readFull(size[:]); err != nil {
		return err
	}
	n := binary.LittleEndian.Uint32(size[:])
	if n > chunkSize {
		return corrupt("snapshot chunk length %d exceeds the limit of %d", n, chunkSize)
	}
	d.remaining = int(n)
	if n > 0 {
		return nil
	}
	var total [8]byte
	if err := d.readFull(total[:]); err != nil {
		return err
	}
	want := d.sum
	var sum [4]byte
	if err := d.readFull(sum[:]); err != nil {
		return err
	}
	if binary.LittleEndian.Uint32(sum[:]) != want || binary.LittleEndian.Uint64(total[:]) != d.total {
		return corrupt("snapshot checksum mismatch")
	}
	return io.EOF
}

// readFull reads len(b) bytes and adds them to the checksum.
func (d *decoder) readFull(b []byte) error {
	if _, err := io.ReadFull(d.r, b); err != nil {
		return eofAsCorruption(err)
	}
	d.sum = crc32.Update(d.sum, castagnoli, b)
	return nil
}

// eofAsCorruption converts EOF to a *corruptionError, since a complete snapshot is self-delimiting. It returns other
// errors unchanged.
func eofAsCorruption(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return corrupt("snapshot is truncated")
	}
	return err
}
