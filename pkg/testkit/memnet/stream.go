package memnet

import (
	"cmp"
	"time"
)

// bufferSize bounds the unread bytes of one direction. Beyond it, writers wait.
const bufferSize = 256 << 10

// ending is the state of a direction that is being closed.
type ending int

const (
	endNone   ending = iota
	endWrites        // no more bytes will come (FIN)
	endClosed        // and the sender accepts no bytes either (FIN, and RST for later data)
	endReset         // aborted (RST)
)

// stream is one direction of a connection: the bytes that were sent and not read yet.
// The network's mutex guards it.
type stream struct {
	net      *Net
	link     *link
	queue    []segment // in the order sent
	arrived  int       // number of segments of queue that have arrived
	bytes    int       // in the queue
	ended    ending    // as the receiver knows it
	lineFree time.Time // when a link of limited rate can send the next segment
}

// segment is a part of the stream: bytes or the end.
type segment struct {
	data    []byte
	end     ending
	arrival time.Time
}

// send adds a segment to the stream.
func (s *stream) send(data []byte, end ending, now time.Time) {
	if s.link.MTU > 0 && len(data) > s.link.MTU {
		s.block(now)
	}
	start := now
	if s.lineFree.After(start) {
		start = s.lineFree
	}
	s.lineFree = start.Add(s.link.sendTime(len(data)))
	arrival := s.lineFree.Add(s.link.transitTime(s.net.rng))
	if k := len(s.queue); k > 0 && s.queue[k-1].arrival.After(arrival) {
		arrival = s.queue[k-1].arrival // segments do not overtake each other
	}
	s.queue = append(s.queue, segment{data, end, arrival})
	s.bytes += len(data)
	s.link.sent.Bytes += int64(len(data))
	s.link.sent.Segments++
}

// deliver marks the segments as arrived whose time has come, unless the link is cut.
func (s *stream) deliver(now time.Time) {
	for s.arrived < len(s.queue) && !s.link.cut && !s.queue[s.arrived].arrival.After(now) {
		s.ended = max(s.ended, s.queue[s.arrived].end)
		s.arrived++
	}
}

// postpone makes the segments under way arrive no earlier than at.
func (s *stream) postpone(at time.Time) {
	for i := s.arrived; i < len(s.queue); i++ {
		if s.queue[i].arrival.Before(at) {
			s.queue[i].arrival = at
		}
	}
}

// dropInFlight drops the segments that have not arrived by now.
func (s *stream) dropInFlight(now time.Time) {
	s.deliver(now)
	for _, seg := range s.queue[s.arrived:] {
		s.bytes -= len(seg.data)
	}
	s.queue = s.queue[:s.arrived]
}

// nextArrival returns when the next segment arrives. The zero time means never.
func (s *stream) nextArrival() time.Time {
	if s.link.cut || s.arrived == len(s.queue) {
		return time.Time{}
	}
	return s.queue[s.arrived].arrival
}

// read moves bytes that have arrived into b.
func (s *stream) read(b []byte) int {
	total := 0
	for total < len(b) && s.arrived > 0 {
		head := &s.queue[0]
		k := copy(b[total:], head.data)
		head.data = head.data[k:]
		total += k
		if len(head.data) == 0 {
			s.queue[0] = segment{}
			s.queue = s.queue[1:]
			s.arrived--
		}
	}
	s.bytes -= total
	return total
}

// hasUnread reports whether bytes have arrived that were not read.
func (s *stream) hasUnread() bool {
	for _, seg := range s.queue[:s.arrived] {
		if len(seg.data) > 0 {
			return true
		}
	}
	return false
}

// space returns how many bytes a writer can send without waiting.
func (s *stream) space() int { return max(0, cmp.Or(s.link.Buffer, bufferSize)-s.bytes) }

// dropAll discards all segments, including those that have arrived.
func (s *stream) dropAll() { s.queue, s.arrived, s.bytes = nil, 0, 0 }

// block cuts this stream forever, without affecting other connections between the same hosts.
func (s *stream) block(now time.Time) {
	s.deliver(now)
	s.link = &link{cut: true}
}
