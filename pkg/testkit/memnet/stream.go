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
	data []byte
	end  ending
	due  time.Time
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
	s.lineFree = start.Add(s.link.sending(len(data)))
	due := s.lineFree.Add(s.link.transit(s.net.rng))
	if k := len(s.queue); k > 0 && s.queue[k-1].due.After(due) {
		due = s.queue[k-1].due // segments do not overtake each other
	}
	s.queue = append(s.queue, segment{data, end, due})
	s.bytes += len(data)
}

// settle delivers the segments that are due.
func (s *stream) settle(now time.Time) {
	for s.arrived < len(s.queue) && !s.link.cut && !s.queue[s.arrived].due.After(now) {
		s.ended = max(s.ended, s.queue[s.arrived].end)
		s.arrived++
	}
}

// redate delays all segments under way until at.
func (s *stream) redate(at time.Time) {
	for i := s.arrived; i < len(s.queue); i++ {
		if s.queue[i].due.Before(at) {
			s.queue[i].due = at
		}
	}
}

// lose drops the segments that have not arrived by now.
func (s *stream) lose(now time.Time) {
	s.settle(now)
	for _, g := range s.queue[s.arrived:] {
		s.bytes -= len(g.data)
	}
	s.queue = s.queue[:s.arrived]
}

// nextDue returns when the next segment arrives. The zero time means never.
func (s *stream) nextDue() time.Time {
	if s.link.cut || s.arrived == len(s.queue) {
		return time.Time{}
	}
	return s.queue[s.arrived].due
}

// take moves bytes that have arrived into b.
func (s *stream) take(b []byte) int {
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

// unread reports whether bytes have arrived that were not read.
func (s *stream) unread() bool {
	for _, g := range s.queue[:s.arrived] {
		if len(g.data) > 0 {
			return true
		}
	}
	return false
}

// space returns how many bytes a writer can send without waiting.
func (s *stream) space() int { return max(0, cmp.Or(s.link.Buffer, bufferSize)-s.bytes) }

// drop forgets everything in the stream.
func (s *stream) drop() { s.queue, s.arrived, s.bytes = nil, 0, 0 }

// block cuts this stream alone, for good.
func (s *stream) block(now time.Time) {
	s.settle(now)
	s.link = &link{cut: true}
}
