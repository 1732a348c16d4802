package rpc

import (
	"encoding/binary"
	"errors"
	"time"

	"understudy.example/pkg/transport/frame"
)

// The frames. All but those without a number begin with it.
const (
	// From the client.
	frameCall   frame.Type = iota + 1 // a call with its message, or with as much as will do to begin
	frameMore                         // a part of the message
	frameCancel                       // nobody waits for the answer
	frameFetch                        // the long answer may be sent
	frameVoid                         // a call that was taken back before it left: not to be read

	// From the server.
	frameLong   // the answer has so many bytes, and waits until it is fetched
	framePart   // a part of a long answer
	frameLast   // the answer, or the last part of a long one: final
	frameAbort  // the answer ends unfinished, for the reason given: final
	frameRefuse // the call was not read, for the reason given: final
	frameFull   // the same, where the reason is that there is no memory now: final
	frameLeave  // without a number: begin no more calls here

	// From either, without a number.
	framePing
	framePong
	frameBye // the connection is cut, for the reason given
)

const (
	numberSize = 8
	partHeader = frame.HeaderSize + numberSize // bytes of a part's frame before the part
)

// errGarbled tells that a frame's payload is not what its type promises.
var errGarbled = errors.New("frame is garbled")

// begin reserves the room of a frame's header, a number and the length of a
// head in dst, which is empty.
func begin(dst []byte) []byte {
	return append(dst, make([]byte, frame.HeaderSize+numberSize+4)...)
}

// headAt is where the head lies in a frame that began with begin.
const headAt = frame.HeaderSize + numberSize + 4

// seal fills in what begin has reserved. The head ends at headEnd.
func seal(b []byte, t frame.Type, number uint64, headEnd int) {
	frame.AppendHeader(b[:0], t, 0, len(b)-frame.HeaderSize)
	binary.LittleEndian.PutUint64(b[frame.HeaderSize:], number)
	binary.LittleEndian.PutUint32(b[frame.HeaderSize+numberSize:], uint32(headEnd-headAt))
}

// appendPart appends a frame that is a number and bytes.
func appendPart(dst []byte, t frame.Type, number uint64, data []byte) []byte {
	dst = frame.AppendHeader(dst, t, 0, numberSize+len(data))
	dst = binary.LittleEndian.AppendUint64(dst, number)
	return append(dst, data...)
}

// reasonFrame is a frame that is a number and a sentence.
func reasonFrame(t frame.Type, number uint64, reason string) []byte {
	return appendPart(nil, t, number, []byte(reason[:min(len(reason), maxReason)]))
}

// longFrame tells the size of a long answer.
func longFrame(number uint64, size int) []byte {
	return appendPart(nil, frameLong, number, binary.LittleEndian.AppendUint32(nil, uint32(size)))
}

// sizeOf reads what longFrame has put after the number.
func sizeOf(payload []byte) (int, error) {
	if len(payload) != 4 {
		return 0, errGarbled
	}
	size := binary.LittleEndian.Uint32(payload)
	if size == 0 || size > MaxAnswer {
		return 0, violation("an answer of a size that is not allowed")
	}
	return int(size), nil
}

// cutNumber takes the number off a payload.
func cutNumber(payload []byte) (number uint64, rest []byte, err error) {
	if len(payload) < numberSize {
		return 0, nil, errGarbled
	}
	return binary.LittleEndian.Uint64(payload), payload[numberSize:], nil
}

// cutHead takes the head off a payload from which the number was cut. The body
// is valid until the buffer is used again.
func cutHead(payload []byte) (head cursor, body []byte, err error) {
	if len(payload) < 4 {
		return cursor{}, nil, errGarbled
	}
	length := binary.LittleEndian.Uint32(payload)
	payload = payload[4:]
	if uint64(length) > uint64(min(len(payload), maxHead)) {
		return cursor{}, nil, errGarbled
	}
	return cursor{rest: string(payload[:length])}, payload[length:], nil
}

// callHead is what comes before the message of a call.
type callHead struct {
	within  time.Duration // from its arrival: the caller's deadline; 0: none
	length  int           // of the message
	method  Method
	forward bool
	// user is for whom a monitor or a node sends the call. Clients leave it empty: their
	// connection has the user.
	user string
}

func appendCallHead(dst []byte, h callHead) []byte {
	dst = binary.AppendUvarint(dst, uint64(h.within/time.Microsecond))
	dst = binary.AppendUvarint(dst, uint64(h.length))
	m := byte(h.method)
	if h.forward {
		m |= forward
	}
	return append(append(dst, m), h.user...)
}

func (c cursor) callHead() (callHead, error) {
	// A duration that does not fit would become a deadline in the past.
	within := time.Duration(c.number(uint64(maxWithin/time.Microsecond))) * time.Microsecond
	h := callHead{within: within, length: int(c.number(MaxMessage))}
	m := c.byte()
	h.method, h.forward, h.user = Method(m&^forward), m&forward != 0, c.rest
	if c.bad {
		return callHead{}, errGarbled
	}
	return h, nil
}

// maxWithin is the longest deadline that travels.
const maxWithin = 24 * time.Hour

// cursor reads a head. What is not there reads as nothing, and is noted.
type cursor struct {
	rest string
	bad  bool
}

func (c *cursor) byte() byte {
	if c.rest == "" {
		c.bad = true
		return 0
	}
	b := c.rest[0]
	c.rest = c.rest[1:]
	return b
}

// number reads a uvarint of at most limit.
func (c *cursor) number(limit uint64) uint64 {
	var n uint64
	for shift := 0; shift < 63; shift += 7 {
		b := c.byte()
		n |= uint64(b&0x7f) << shift
		if b < 0x80 {
			c.bad = c.bad || n > limit
			return min(n, limit)
		}
	}
	c.bad = true
	return 0
}
