// Package frame encodes the messages on long-lived connections between processes. Replication, heartbeats and package
// rpc each build a protocol on it. A frame is a [Header], with a length, a [Type] and an epoch, followed by a payload.
//
// frame.go has the format. upgrade.go opens connections: each begins as an HTTP upgrade ([Dial], [Accept]), so all
// protocols share the one port of a process.
package frame

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"understudy.example/pkg/protocol"
)

// Type is the type of a frame. Each protocol defines its own.
type Type uint8

// HeaderSize is the size of a frame's header in bytes: the length of the payload (4), the type
// (1) and the epoch (8), little-endian.
const HeaderSize = 13

// MaxPayload is the largest payload, in bytes. A longer frame is refused before it is read.
const MaxPayload = 16 << 20

// Part is how many bytes of a payload [ReadInParts] reads between two reports of progress.
const Part = 256 << 10

// ErrTooLong is returned for a frame whose header has a length above the limit. The peer probably uses another
// protocol, and the connection cannot be read any further.
var ErrTooLong = errors.New("frame exceeds the size limit")

// Header is the header of a frame.
type Header struct {
	Type   Type
	Epoch  protocol.Epoch
	Length int // of the payload, in bytes
}

// AppendHeader appends a frame's header to dst. The caller appends the payload of the given
// length.
func AppendHeader(dst []byte, t Type, epoch protocol.Epoch, length int) []byte {
	dst = binary.LittleEndian.AppendUint32(dst, uint32(length))
	dst = append(dst, byte(t))
	return binary.LittleEndian.AppendUint64(dst, uint64(epoch))
}

// Append appends a whole frame to dst.
func Append(dst []byte, t Type, epoch protocol.Epoch, payload []byte) []byte {
	return append(AppendHeader(dst, t, epoch, len(payload)), payload...)
}

// AppendNumber appends a frame with a single number as its payload.
func AppendNumber(dst []byte, t Type, epoch protocol.Epoch, n uint64) []byte {
	return binary.LittleEndian.AppendUint64(AppendHeader(dst, t, epoch, 8), n)
}

// Number decodes the payload of a frame that [AppendNumber] has encoded.
func Number(payload []byte) (uint64, error) {
	if len(payload) != 8 {
		return 0, fmt.Errorf("invalid number frame: got %d bytes, want 8", len(payload))
	}
	return binary.LittleEndian.Uint64(payload), nil
}

// Retype changes the type of the frame at the start of b.
func Retype(b []byte, t Type) { b[4] = byte(t) }

// Read reads one frame. It reads the payload into buf if it fits, and otherwise into a new
// slice. io.EOF means that the connection ended between two frames.
func Read(r *bufio.Reader, buf []byte) (Header, []byte, error) {
	return ReadUpTo(r, buf, MaxPayload)
}

// ReadInParts is [Read] for a caller that must tell a slow connection from a dead one during a long frame. It calls
// progress after every [Part] bytes of the payload, except at its end. If progress returns an error, so does
// ReadInParts.
func ReadInParts(r *bufio.Reader, buf []byte, progress func() error) (Header, []byte, error) {
	return read(r, buf, MaxPayload, progress)
}

// ReadUpTo is [Read] for payloads of at most limit bytes. It returns ErrTooLong for a longer
// one, before it reads it.
func ReadUpTo(r *bufio.Reader, buf []byte, limit int) (Header, []byte, error) {
	return read(r, buf, limit, func() error { return nil })
}

func read(r *bufio.Reader, buf []byte, limit int, progress func() error) (Header, []byte, error) {
	head, err := r.Peek(HeaderSize)
	if err != nil {
		if errors.Is(err, io.EOF) && len(head) > 0 {
			err = io.ErrUnexpectedEOF
		}
		return Header{}, nil, err
	}
	length := binary.LittleEndian.Uint32(head[:4])
	if uint64(length) > uint64(limit) {
		return Header{}, nil, ErrTooLong
	}
	h := Header{
		Type:   Type(head[4]),
		Epoch:  protocol.Epoch(binary.LittleEndian.Uint64(head[5:])),
		Length: int(length),
	}
	_, _ = r.Discard(HeaderSize) // This cannot fail, because the bytes are buffered.
	if cap(buf) < h.Length {
		buf = make([]byte, h.Length)
	}
	buf = buf[:h.Length]
	for filled := 0; ; {
		n, err := io.ReadFull(r, buf[filled:min(filled+Part, len(buf))])
		filled += n
		if err == nil && filled == len(buf) {
			return h, buf, nil
		}
		if err == nil {
			err = progress()
		}
		if errors.Is(err, io.EOF) {
			err = io.ErrUnexpectedEOF
		}
		if err != nil {
			return Header{}, nil, err
		}
	}
}
