package redis

import (
	"net"
	"sync"
	"time"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/web"
)

const (
	// outputChunkBytes is how many bytes of replies are collected before they are sent.
	outputChunkBytes = 16 << 10
	// maxBacklogBytes is how far a client may fall behind in reading its replies before its commands wait.
	maxBacklogBytes = 16 << 20
	// maxLoginBacklogBytes replaces that before the client has logged in, because nobody is charged for its replies.
	maxLoginBacklogBytes = outputChunkBytes
)

// output sends a connection's replies in the background.
//
// Most clients write a whole pipeline before they read any reply. If the goroutine that reads their commands also wrote
// the replies, both sides would block once the socket's buffers were full.
//
// Only the connection's goroutine may call its methods.
type output struct {
	socket     net.Conn
	pending    []byte // replies that have not been sent yet
	maxBacklog int

	mu      sync.Mutex // guards the fields below
	changed sync.Cond  // signaled when backlog shrinks
	chunks  [][]byte
	backlog int // bytes in chunks and in the current write; a goroutine is writing unless it is 0
	charge  quota.Charge
	err     error // the first write error
}

func newOutput(socket net.Conn) *output {
	o := &output{socket: socket, maxBacklog: maxLoginBacklogBytes}
	o.changed.L = &o.mu
	return o
}

// chargeTo charges further replies to account, and allows the full backlog.
func (o *output) chargeTo(account quota.Account) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.charge.Release()
	o.charge = account.Charge()
	o.maxBacklog = maxBacklogBytes
}

// add appends a reply. It blocks while the backlog is too large.
func (o *output) add(r reply, resp3 bool) {
	o.pending = appendReply(o.pending, r, resp3)
	if len(o.pending) >= outputChunkBytes {
		_ = o.send() // The next call reports the error too.
	}
}

// send starts to write the pending replies. It blocks while the backlog is too large, and returns the error of any
// earlier write.
func (o *output) send() error {
	o.mu.Lock()
	defer o.mu.Unlock()

	if len(o.pending) > 0 {
		if o.backlog == 0 {
			go o.write() // [output.wait] waits for it.
		}
		o.chunks = append(o.chunks, o.pending)
		o.backlog += len(o.pending)
		o.pending = nil

		// The commands have been executed, so their replies cannot be rejected. Further commands wait instead.
		o.charge.Overdraw(quota.Bytes, int64(o.backlog-outputChunkBytes)-o.charge.Amount(quota.Bytes))
	}

	for o.backlog > o.maxBacklog {
		o.changed.Wait()
	}
	return o.err
}

// wait sends the pending replies, and waits until they are written or the connection has failed.
func (o *output) wait() {
	_ = o.send() // Nobody is left to report it to.

	o.mu.Lock()
	defer o.mu.Unlock()
	for o.backlog > 0 {
		o.changed.Wait()
	}
}

// write writes chunks until there are none. After an error, it discards them.
func (o *output) write() {
	o.mu.Lock()
	defer o.mu.Unlock()

	for len(o.chunks) > 0 {
		chunk := o.chunks[0]
		o.chunks[0] = nil
		o.chunks = o.chunks[1:]

		o.mu.Unlock()
		_ = o.socket.SetWriteDeadline(time.Now().Add(web.ResponseTimeout)) // A broken connection fails the write too.
		_, err := o.socket.Write(chunk)
		if err != nil {
			_ = o.socket.Close() // This fails later writes, and interrupts the connection's read.
		}
		o.mu.Lock()

		if o.err == nil {
			o.err = err
		}
		o.backlog -= len(chunk)
		o.charge.ShrinkTo(quota.Bytes, int64(o.backlog))
		o.changed.Signal()
	}
}
