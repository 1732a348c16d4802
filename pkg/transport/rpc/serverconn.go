package rpc

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/web"
)

// serverConn is the server's end of a connection.
type serverConn struct {
	conn
	server  *Server
	context context.Context // of its handlers; ends with the connection
	wait    sync.WaitGroup  // for its workers
	work    chan *job       // to a worker that has nothing to do
	idle    atomic.Int32    // workers that have nothing to do

	mu      sync.Mutex // guards the fields below
	opened  bool       // conn is there
	jobs    map[uint64]*job
	count   int  // of those whose final frame is not on its way
	held    int  // bytes of their bodies
	leaving bool // takes no more requests
}

// newConn returns a connection that is to be opened. ctx ends with it.
func (s *Server) newConn(ctx context.Context) *serverConn {
	return &serverConn{server: s, context: ctx, jobs: map[uint64]*job{}, work: make(chan *job)}
}

// open begins to use the connection.
func (c *serverConn) open(conn net.Conn, in *bufio.Reader) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.conn = newConn(conn, in, c.server.stop)
	c.opened = true
	if c.leaving {
		c.sayLeave()
	}
}

// leave refuses the requests that come from now on.
func (c *serverConn) leave() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.leaving && c.opened {
		c.sayLeave()
	}
	c.leaving = true
}

// sayLeave asks the client to end the connection once it has its answers.
func (c *serverConn) sayLeave() {
	c.inFlight.Add(1) // so that a client which is gone is noticed
	c.out.add(frame.Append(nil, frameLeave, 0, nil))
}

// take takes a frame of the client.
func (c *serverConn) take(t frame.Type, payload []byte) error {
	number, payload, err := cutNumber(payload)
	if err != nil {
		return err
	}
	switch t {
	case frameCall:
		return c.takeCall(number, payload)
	case frameMore:
		return c.takeBody(number, payload)
	case frameCancel:
		c.takeCancel(number)
		return nil
	case frameFetch:
		if j := c.find(number); j != nil && j.started {
			j.fetch.Do(func() { close(j.wanted) })
		}
		return nil
	case frameVoid:
		c.out.add(reasonFrame(frameAbort, number, "")) // nobody waits
		return nil
	}
	return violation(fmt.Sprintf("frame of type %d from a client", t))
}

func (c *serverConn) takeCall(number uint64, payload []byte) error {
	cur, body, err := cutHead(payload)
	if err != nil {
		return err
	}
	head, err := cur.callHead()
	if err != nil {
		return err
	}
	if len(body) > min(head.length, maxPart) {
		return violation("a body that is longer than announced")
	}
	j := c.newJob(number, head)
	if err := c.enter(j); err != nil || j.refused {
		return err
	}
	if j.whole {
		c.start(j)
		return nil
	}
	return c.fill(j, body)
}

// enter notes a job within the bounds, or refuses it. It takes no memory: that is for what
// comes.
func (c *serverConn) enter(j *job) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.leaving:
		j.refused = true
		c.out.add(reasonFrame(frameRefuse, j.number, "this process is stopping"))
		return nil
	case c.jobs[j.number] != nil:
		return violation("a number that is in flight already")
	case c.count >= MaxInFlight:
		return violation("too many requests in flight")
	case c.held+j.head.length > MaxHeld:
		return violation("the requests in flight are too large together")
	}
	c.jobs[j.number] = j
	c.count++
	c.held += j.head.length
	c.inFlight.Add(1)
	return nil
}

// fill adds to the message of a job, and starts the job once that is whole.
func (c *serverConn) fill(j *job, data []byte) error {
	c.mu.Lock()
	if c.jobs[j.number] != j { // its time was over
		c.mu.Unlock()
		return nil
	}
	if !c.grow(j, j.body.Len()+len(data)) {
		c.dropUnread(j, frameFull, "the requests under way take all the memory that there is for them")
		c.mu.Unlock()
		return nil
	}
	j.body.Write(data)
	if j.whole = j.body.Len() == j.head.length; !j.whole {
		c.expect(j)
	} else if j.late != nil {
		j.late.Stop()
	}
	c.mu.Unlock()
	if j.whole {
		c.start(j)
	}
	return nil
}

// expect ends a job whose message does not go on in time. The limits are those for the body of
// a request over HTTP. mu is held.
func (c *serverConn) expect(j *job) {
	if j.late != nil {
		j.late.Reset(min(web.BodyPatience, time.Until(j.last)))
		return
	}
	j.last = time.Now().Add(web.BodyPatience + time.Duration(j.head.length)*time.Second/web.BodyRate)
	j.late = time.AfterFunc(web.BodyPatience, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.dropUnread(j, frameRefuse, "the rest of the call did not come in time")
	})
}

// grow makes room for so many bytes of a message, and for up to four times as many: what was
// only announced takes no memory. mu is held.
func (c *serverConn) grow(j *job, size int) bool {
	taken := int(j.memory.Size())
	if size <= taken {
		return true
	}
	size = min(j.head.length, max(size, 4*taken))
	if !j.memory.TryAcquire(j.from(size), int64(size-taken)) {
		return false
	}
	begun := j.body.String()
	j.body.Reset()
	j.body.Grow(size)
	j.body.WriteString(begun)
	return true
}

// dropUnread ends a job whose message has not come whole. mu is held.
func (c *serverConn) dropUnread(j *job, t frame.Type, why string) {
	if c.jobs[j.number] != j || j.whole {
		return
	}
	if j.late != nil {
		j.late.Stop()
	}
	c.settle(j)
	delete(c.jobs, j.number)
	c.out.add(reasonFrame(t, j.number, why))
}

// release makes room for another job: the final frame of this one is next.
func (c *serverConn) release(j *job) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.settle(j)
}

func (c *serverConn) settle(j *job) {
	j.memory.Release()
	c.count--
	c.held -= j.head.length
	c.inFlight.Add(-1)
}

// forget ends a job: its final frame has left, or will not.
func (c *serverConn) forget(j *job) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.jobs, j.number)
}

// dropAll ends the jobs whose message has not come whole. The connection has ended, and its
// workers have.
func (c *serverConn) dropAll() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, j := range c.jobs {
		c.dropUnread(j, frameAbort, "")
	}
}

func (c *serverConn) find(number uint64) *job {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.jobs[number]
}

// takeBody takes a part of a body. That of a job which was refused, was started or has ended is
// dropped: a started job has emptied its body, and would be started again.
func (c *serverConn) takeBody(number uint64, data []byte) error {
	j := c.find(number)
	if j == nil || j.started {
		return nil
	}
	if len(data) == 0 || j.body.Len()+len(data) > j.head.length {
		return violation("a body that is longer than announced")
	}
	return c.fill(j, data)
}

// takeCancel ends a job: its handler's context, or itself if the handler was
// not called.
func (c *serverConn) takeCancel(number uint64) {
	j := c.find(number)
	switch {
	case j == nil: // it has ended
	case j.started:
		j.cancel()
		c.out.drop(&j.bulk)
	default:
		c.mu.Lock()
		defer c.mu.Unlock()
		c.dropUnread(j, frameAbort, "") // nobody waits
	}
}

// start has a job done. Only the reader starts jobs.
func (c *serverConn) start(j *job) {
	j.started = true
	if j.head.within > 0 {
		j.context, j.cancel = context.WithDeadline(c.context, j.arrived.Add(j.head.within))
	} else {
		j.context, j.cancel = context.WithCancel(c.context)
	}
	select {
	case c.work <- j:
	default: // all are busy
		c.wait.Go(func() { c.worker(j) })
	}
}

// maxIdle is how many workers of a connection stay when there is nothing to do.
const maxIdle = 128

// worker runs one job after the other until the connection ends. A goroutine that
// has served a request has the stack for the next, which a new one would have to
// grow.
func (c *serverConn) worker(j *job) {
	for {
		j.run()
		if c.idle.Add(1) > maxIdle {
			c.idle.Add(-1)
			return
		}
		select {
		case j = <-c.work:
			c.idle.Add(-1)
		case <-c.context.Done():
			return
		}
	}
}
