package replica

import (
	"errors"
	"fmt"
	"sync"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
)

// inbox is the records that have arrived for a standby, in sequence. Its syncer takes them. In a
// chain the next standby gets them from here as well, before they are checked or on the disk: each
// standby checks, keeps and acknowledges them itself. In one epoch a primary always sends the same
// record at a seq.
type inbox struct {
	filled wake.Bell // for the syncer
	taken  wake.Bell // the syncer has made room

	mu     sync.Mutex   // guards the fields below
	end    protocol.Seq // of the newest record
	chunks [][]byte     // that the syncer has not taken yet
	bytes  int          // of these
	closed bool

	recent recent        // for the next standby
	grown  chan struct{} // closed and replaced when there is more for it
	takers int           // connections that it comes on
}

// newInbox returns the inbox of a standby that has all records up to a seq.
func newInbox(have protocol.Seq) *inbox {
	return &inbox{filled: wake.NewBell(), taken: wake.NewBell(), end: have, grown: make(chan struct{})}
}

// maxInbox is the most that can arrive before the syncer takes anything: windowBytes from another
// standby, and then as much from the primary. The last frame of each may exceed that.
const maxInbox = 2 * (windowBytes + frame.MaxPayload)

// put adds received records, which must stay as they are. It never waits. Records that are here already
// are left out: two nodes may send the same ones for a moment. keep is set if the next standby may
// need them.
func (i *inbox) put(data []byte, keep bool) error {
	first, last, err := journal.Span(data)
	if err == nil && first == 0 {
		err = errors.New("there is none")
	}
	if err != nil {
		return fmt.Errorf("a frame of records is not valid: %w", err)
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	c := chunk{first, last, data}
	switch {
	case first > i.end+1:
		return fmt.Errorf("record %d after %d: %w", first, i.end, errGap)
	case last <= i.end:
		return nil
	case first <= i.end:
		if c, err = c.after(i.end); err != nil {
			return err
		}
	}
	if i.bytes += len(c.data); i.bytes > maxInbox {
		return fmt.Errorf("%d bytes came that were not acknowledged: at most %d are allowed", i.bytes, maxInbox)
	}
	i.end = last
	i.chunks = append(i.chunks, c.data)
	i.filled.Ring()
	if !keep && i.takers == 0 {
		i.recent = recent{}
		return nil
	}
	i.recent.add(c)
	close(i.grown)
	i.grown = make(chan struct{})
	return nil
}

// close ends the inbox: what has not been taken is dropped.
func (i *inbox) close() {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.closed = true
	close(i.grown)
	i.filled.Ring()
	i.taken.Ring()
}

// last returns the seq of the newest record.
func (i *inbox) last() protocol.Seq {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.end
}

// take waits for records and returns all that are there, up to about maxBatch,
// behind headroom bytes of room. It returns nil once the inbox is closed.
func (i *inbox) take(headroom int) []byte {
	for {
		i.mu.Lock()
		if i.closed {
			i.mu.Unlock()
			return nil
		}
		if len(i.chunks) > 0 {
			buf := i.join(headroom)
			i.mu.Unlock()
			i.taken.Ring()
			return buf
		}
		i.mu.Unlock()
		<-i.filled
	}
}

// join takes the first chunks out. mu is held.
func (i *inbox) join(headroom int) []byte {
	n, size := 0, headroom
	for n < len(i.chunks) && (n == 0 || size+len(i.chunks[n]) <= maxBatch) {
		size += len(i.chunks[n])
		n++
	}
	buf := make([]byte, headroom, size)
	for _, c := range i.chunks[:n] {
		buf = append(buf, c...)
	}
	i.chunks = i.chunks[n:]
	if len(i.chunks) == 0 {
		i.chunks = nil
	}
	i.bytes -= size - headroom
	return buf
}

// awaitRoom waits until the syncer has taken enough for windowBytes more. The primary bounds what it
// sends itself; another standby does not.
func (i *inbox) awaitRoom() {
	for i.isFull() {
		<-i.taken
	}
}

func (i *inbox) isFull() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.bytes >= windowBytes && !i.closed
}

// enter counts a connection on which the next standby gets records, until leave is called.
func (i *inbox) enter() (leave func()) {
	count := func(n int) {
		i.mu.Lock()
		defer i.mu.Unlock()
		i.takers += n
	}
	count(1)
	return func() { count(-1) }
}

var (
	errNotKept = errors.New("these records are not kept for the next standby")
	errEnded   = errors.New("the stream from the primary has ended here")
)

// from returns records from next on, about sendBytes at most. If there are none yet, it returns a
// channel that is closed when there are.
func (i *inbox) from(next protocol.Seq) (out []chunk, grown <-chan struct{}, err error) {
	i.mu.Lock()
	defer i.mu.Unlock()
	switch {
	case i.closed:
		return nil, nil, errEnded
	case next > i.end:
		return nil, i.grown, nil
	}
	chunks := i.recent.from(next)
	if chunks == nil {
		return nil, nil, fmt.Errorf("records from %d: %w", next, errNotKept)
	}
	return upToBytes(chunks, sendBytes), nil, nil
}
