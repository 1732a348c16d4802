// Package frame implements message framing for long-lived connections between processes. Replication, heartbeats and
// package rpc each build a protocol on it. A frame consists of a [Header] (length, [Type] and epoch) followed by a
// payload.
//
// frame.go defines the format, and upgrade.go establishes connections. Each connection starts as an HTTP upgrade
// ([Dial], [Accept]), so all protocols share a single port.
//
// The package may import other transport packages, pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package frame

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"understudy.example/pkg/protocol"
)

// Type identifies the kind of frame. Each protocol defines its own values.
type Type uint8

// HeaderSize is the encoded header size in bytes: payload length (4), type (1) and epoch (8), little-endian.
const HeaderSize = 13

// MaxPayload is the maximum payload size in bytes. Larger frames are rejected without being read.
const MaxPayload = 16 << 20

// ChunkSize is the number of payload bytes [ReadWithProgress] reads between progress callbacks.
const ChunkSize = 256 << 10

// ErrTooLong is returned when a frame header declares a length above the limit. The peer is probably speaking a
// different protocol, and the connection is unusable.
var ErrTooLong = errors.New("frame exceeds the size limit")

// Header is a decoded frame header.
type Header struct {
	Type   Type
	Epoch  protocol.Epoch
	Length int // payload length in bytes
}

// AppendHeader appends a frame header to dst. The caller must then append length bytes of payload.
func AppendHeader(dst []byte, t Type, epoch protocol.Epoch, length int) []byte {
	dst = binary.LittleEndian.AppendUint32(dst, uint32(length))
	dst = append(dst, byte(t))
	return binary.LittleEndian.AppendUint64(dst, uint64(epoch))
}

// Append appends a complete frame to dst.
func Append(dst []byte, t Type, epoch protocol.Epoch, payload []byte) []byte {
	return append(AppendHeader(dst, t, epoch, len(payload)), payload...)
}

// AppendUint64 appends a frame whose payload is a single uint64.
func AppendUint64(dst []byte, t Type, epoch protocol.Epoch, n uint64) []byte {
	return binary.LittleEndian.AppendUint64(AppendHeader(dst, t, epoch, 8), n)
}

// DecodeUint64 decodes a payload written by [AppendUint64].
func DecodeUint64(payload []byte) (uint64, error) {
	if len(payload) != 8 {
		return 0, fmt.Errorf("invalid number frame: got %d bytes, want 8", len(payload))
	}
	return binary.LittleEndian.Uint64(payload), nil
}

// Retype changes the type of the frame at the start of b.
func Retype(b []byte, t Type) { b[4] = byte(t) }

// Read reads one frame, using buf for the payload if it fits and allocating otherwise. It returns io.EOF only at a
// frame boundary.
func Read(r *bufio.Reader, buf []byte) (Header, []byte, error) {
	return ReadUpTo(r, buf, MaxPayload)
}

// ReadWithProgress is like [Read] but calls progress after every [ChunkSize] bytes of payload except the last, so that
// the caller can distinguish a slow connection from a dead one. An error from progress aborts the read and is returned.
func ReadWithProgress(r *bufio.Reader, buf []byte, progress func() error) (Header, []byte, error) {
	return read(r, buf, MaxPayload, progress)
}

// ReadUpTo is like [Read] but returns ErrTooLong, without reading the payload, if it exceeds limit bytes.
func ReadUpTo(r *bufio.Reader, buf []byte, limit int) (Header, []byte, error) {
	return read(r, buf, limit, func() error { return nil })
}

func read(r *bufio.Reader, buf []byte, limit int, progress func() error) (Header, []byte, error) {
	header, err := r.Peek(HeaderSize)
	if err != nil {
		if errors.Is(err, io.EOF) && len(header) > 0 {
			err = io.ErrUnexpectedEOF
		}
		return Header{}, nil, err
	}
	length := binary.LittleEndian.Uint32(header[:4])
	if uint64(length) > uint64(limit) {
		return Header{}, nil, ErrTooLong
	}
	h := Header{
		Type:   Type(header[4]),
		Epoch:  protocol.Epoch(binary.LittleEndian.Uint64(header[5:])),
		Length: int(length),
	}
	_, _ = r.Discard(HeaderSize) // Cannot fail: the bytes are buffered.
	if cap(buf) < h.Length {
		buf = make([]byte, h.Length)
	}
	buf = buf[:h.Length]
	for filled := 0; ; {
		n, err := io.ReadFull(r, buf[filled:min(filled+ChunkSize, len(buf))])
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
