package rpc

import (
	"encoding/binary"
	"errors"
	"time"

	"understudy.example/pkg/transport/frame"
)

// These are the types of frames. A payload begins with the number of its call, unless the frame concerns the whole
// connection. A final frame is the last one that the server sends for a call.
const (
	// The client sends these.
	frameCall   frame.Type = iota + 1 // Begins a call. It has the head, and the body if that is short.
	frameMore                         // Has a part of a long body.
	frameCancel                       // The caller no longer waits for the answer.
	frameFetch                        // Requests the long answer that frameLong has announced.
	frameVoid                         // A frameCall that was retracted before it was written. It is not executed.

	// The server sends these.
	frameLong     // Announces the size of a long answer.
	framePart     // Has a part of a long answer.
	frameLast     // Final. Has a short answer, or the last part of a long one.
	frameAbort    // Final. The answer stays incomplete, for the reason given.
	frameReject   // Final. The call was not executed, for the reason given.
	frameNoMemory // Final. Like frameReject, but the caller's account is full, which may pass.
	frameGoAway   // Without a number. The client must begin no more calls on this connection.

	// Either end sends these. They have no number.
	framePing
	framePong
	frameBye // The sender closes the connection, for the reason given.
)

// These are sizes in bytes. The payload of a frameCall has the call's number, the length of its head, the head (see
// [callHead]), and then the body, as package kv encodes it.
const (
	numberSize     = 8
	headLengthSize = 4
	partHeader     = frame.HeaderSize + numberSize // precedes the data in a frame of appendPart
	headOffset     = partHeader + headLengthSize   // precedes the head in a frameCall

	maxHead    = 96       // a head, with the name of a user
	maxPart    = 64 << 10 // the part of a body or an answer that one frame has
	maxPayload = numberSize + headLengthSize + maxHead + maxPart
	maxReason  = 256 // the text that explains a failure
)

// Method identifies the operation that a call requests.
type Method uint8

const (
	methodRange Method = iota + 1
	methodTxn
	methodWatch
	methodLease
	methodServes // asks whether the process has a primary that serves
)

// forwardBit is set in the method's byte if the server may forward the call to the primary. Without it, only the
// server's own replica may answer.
const forwardBit = 0x80

// An answer begins with one of these bytes.
const (
	responseOK    = 0 // The result follows, as package kv encodes it.
	responseError = 1 // An error follows, as kv.AppendError encodes it.
)

// errMalformed means that a frame's payload does not have the format of its type.
var errMalformed = errors.New("malformed frame")

// beginCallFrame reserves the bytes that precede the head of a frameCall. dst must be empty.
func beginCallFrame(dst []byte) []byte {
	return append(dst, make([]byte, headOffset)...)
}

// sealCallFrame fills in the bytes that beginCallFrame has reserved. The head ends at the offset headEnd.
func sealCallFrame(b []byte, t frame.Type, number uint64, headEnd int) {
	frame.AppendHeader(b[:0], t, 0, len(b)-frame.HeaderSize)
	binary.LittleEndian.PutUint64(b[frame.HeaderSize:], number)
	binary.LittleEndian.PutUint32(b[partHeader:], uint32(headEnd-headOffset))
}

// sealLastFrame makes b a frameLast. It writes the header and the number into the first partHeader bytes.
func sealLastFrame(b []byte, number uint64) {
	frame.AppendHeader(b[:0], frameLast, 0, len(b)-frame.HeaderSize)
	binary.LittleEndian.PutUint64(b[frame.HeaderSize:], number)
}

// appendPart appends a frame whose payload is a call's number and data.
func appendPart(dst []byte, t frame.Type, number uint64, data []byte) []byte {
	dst = frame.AppendHeader(dst, t, 0, numberSize+len(data))
	dst = binary.LittleEndian.AppendUint64(dst, number)
	return append(dst, data...)
}

// reasonFrame returns a frame whose payload is a call's number and a reason, which is cut to maxReason bytes.
func reasonFrame(t frame.Type, number uint64, reason string) []byte {
	return appendPart(nil, t, number, []byte(reason[:min(len(reason), maxReason)]))
}

// longFrame returns the frameLong that announces an answer of size bytes.
func longFrame(number uint64, size int) []byte {
	return appendPart(nil, frameLong, number, binary.LittleEndian.AppendUint32(nil, uint32(size)))
}

// parseLongSize parses what follows the number in a frameLong.
func parseLongSize(payload []byte) (int, error) {
	if len(payload) != 4 {
		return 0, errMalformed
	}
	size := binary.LittleEndian.Uint32(payload)
	if size == 0 || size > MaxResponse {
		return 0, protocolError("invalid response size")
	}
	return int(size), nil
}

// cutNumber splits a payload into the call's number and the rest.
func cutNumber(payload []byte) (number uint64, rest []byte, err error) {
	if len(payload) < numberSize {
		return 0, nil, errMalformed
	}
	return binary.LittleEndian.Uint64(payload), payload[numberSize:], nil
}

// cutHead splits what follows the number in a frameCall. The head is copied, but body is a slice of payload.
func cutHead(payload []byte) (head headReader, body []byte, err error) {
	if len(payload) < headLengthSize {
		return headReader{}, nil, errMalformed
	}
	length := binary.LittleEndian.Uint32(payload)
	payload = payload[headLengthSize:]
	if uint64(length) > uint64(min(len(payload), maxHead)) {
		return headReader{}, nil, errMalformed
	}
	return headReader{rest: string(payload[:length])}, payload[length:], nil
}

// maxTimeout is the longest timeout that a head may have. Without a limit, a timeout could overflow and become a
// deadline in the past.
const maxTimeout = 24 * time.Hour

// callHead precedes the body of a call.
type callHead struct {
	// timeout is the caller's deadline, counted from the arrival of the call, because the clocks of two machines may
	// differ. 0 means that there is no deadline.
	timeout time.Duration
	length  int // of the body, in bytes
	method  Method
	forward bool // see forwardBit
	// user is the user on whose behalf a monitor or a node sends the call. Clients leave it empty, because their
	// connection is logged in.
	user string
}

func appendCallHead(dst []byte, h callHead) []byte {
	dst = binary.AppendUvarint(dst, uint64(h.timeout/time.Microsecond))
	dst = binary.AppendUvarint(dst, uint64(h.length))
	method := byte(h.method)
	if h.forward {
		method |= forwardBit
	}
	dst = append(dst, method)
	return append(dst, h.user...)
}

// headReader decodes a head. A field that is missing or invalid sets failed, so one check at the end is enough.
type headReader struct {
	rest   string
	failed bool
}

// callHead decodes what appendCallHead has encoded.
func (h headReader) callHead() (callHead, error) {
	var head callHead
	head.timeout = time.Duration(h.uvarint(uint64(maxTimeout/time.Microsecond))) * time.Microsecond
	head.length = int(h.uvarint(MaxCall))
	method := h.byte()
	head.method = Method(method &^ forwardBit)
	head.forward = method&forwardBit != 0
	head.user = h.rest
	if h.failed {
		return callHead{}, errMalformed
	}
	return head, nil
}

// uvarint reads a number. One above limit is invalid.
func (h *headReader) uvarint(limit uint64) uint64 {
	var n uint64
	for shift := 0; shift < 63; shift += 7 {
		b := h.byte()
		n |= uint64(b&0x7f) << shift
		if b < 0x80 {
			h.failed = h.failed || n > limit
			return min(n, limit)
		}
	}
	h.failed = true
	return 0
}

func (h *headReader) byte() byte {
	if h.rest == "" {
		h.failed = true
		return 0
	}
	b := h.rest[0]
	h.rest = h.rest[1:]
	return b
}
