package memnet

import (
	"cmp"
	"time"
)

// bufferSize is the default limit on unread bytes per direction, beyond which writes block.
const bufferSize = 256 << 10

// closeState is the shutdown state of one direction.
type closeState int

const (
	endNone   closeState = iota
	endWrites            // no more data will be sent (FIN)
	endClosed            // the sender has also stopped reading (FIN, then RST on further data)
	endReset             // aborted (RST)
)

// stream is one direction of a connection, holding data that was sent but not yet read. It is guarded by the network's
// mutex.
type stream struct {
	net        *Net
	link       *link
	queue      []segment  // in send order
	arrived    int        // number of queued segments that have arrived
	bytes      int        // bytes in the queue
	ended      closeState // as seen by the receiver
	nextSendAt time.Time  // when a rate-limited link can send the next segment

	exceededMTU bool // an oversized segment has been sent
}

// segment carries either data or an end-of-stream marker.
type segment struct {
	data    []byte
	end     closeState
	arrival time.Time
	lost    bool // never arrives, because it is oversized or follows such a segment
}

// send adds a segment to the stream.
func (s *stream) send(data []byte, end closeState, now time.Time) {
	if s.link.MTU > 0 && len(data) > s.link.MTU {
		s.exceededMTU = true
	}
	start := now
	if s.nextSendAt.After(start) {
		start = s.nextSendAt
	}
	s.nextSendAt = start.Add(s.link.sendTime(len(data)))
	arrival := s.nextSendAt.Add(s.link.skew + s.link.transitTime(s.net.rng))
	if k := len(s.queue); k > 0 && s.queue[k-1].arrival.After(arrival) {
		arrival = s.queue[k-1].arrival // segments are never reordered
	}
	s.queue = append(s.queue, segment{data, end, arrival, s.exceededMTU})
	s.bytes += len(data)
	s.link.sent.Bytes += int64(len(data))
	s.link.sent.Segments++
}

// canDeliver reports whether a segment is in flight and will arrive when it is due.
func (s *stream) canDeliver() bool {
	return s.arrived < len(s.queue) && !s.link.cut && !s.queue[s.arrived].lost
}

// deliver marks all due segments as arrived, unless the link is cut.
func (s *stream) deliver(now time.Time) {
	for s.canDeliver() && !s.queue[s.arrived].arrival.After(now) {
		s.ended = max(s.ended, s.queue[s.arrived].end)
		s.arrived++
	}
}

// postpone delays in-flight segments until at least at.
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
	if !s.canDeliver() {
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

// hasUnread reports whether any data has arrived but not been read.
func (s *stream) hasUnread() bool {
	for _, seg := range s.queue[:s.arrived] {
		if len(seg.data) > 0 {
			return true
		}
	}
	return false
}

// space returns the number of bytes that can be written without blocking.
func (s *stream) space() int { return max(0, cmp.Or(s.link.Buffer, bufferSize)-s.bytes) }

// dropAll discards all segments, including those that have arrived.
func (s *stream) dropAll() { s.queue, s.arrived, s.bytes = nil, 0, 0 }

// block permanently blackholes this stream without affecting other connections between the same hosts.
func (s *stream) block(now time.Time) {
	s.deliver(now)
	s.link = &link{cut: true}
}
