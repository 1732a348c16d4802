package secure

import (
	"context"
	"sync"
	"time"
)

const (
	// sparesEach is how many connections are kept for an address. A monitor needs so many at
	// once after a failure: for a question to the candidate, the order, and the requests.
	sparesEach = 3
	// maxSpared bounds the addresses.
	maxSpared = 32
	// refillAfter is how long the place of a used connection stays empty. A handshake takes
	// about a millisecond, which a failover may need for other things.
	refillAfter = time.Second
	// spareWait bounds the answer on a spare connection. Then a new one is made: a firewall may
	// have forgotten this one.
	spareWait = 100 * time.Millisecond
)

// spares are connections to other members that are encrypted, but not in use yet. A new
// connection then costs one round trip, as without encryption.
type spares struct {
	connect func(ctx context.Context, network, address string) (*Conn, error)

	mu     sync.Mutex         // guards the fields below
	ctx    context.Context    // of run; nil: it does not run
	conns  map[string][]*Conn // by address
	making map[string]bool
	wait   sync.WaitGroup
}

// run keeps spare connections until ctx ends.
func (s *spares) run(ctx context.Context) {
	s.mu.Lock()
	s.ctx, s.conns, s.making = ctx, map[string][]*Conn{}, map[string]bool{}
	s.mu.Unlock()
	<-ctx.Done()
	s.mu.Lock()
	s.ctx = nil // nothing is begun any more
	s.mu.Unlock()
	s.wait.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, all := range s.conns {
		for _, c := range all {
			_ = c.Close()
		}
	}
	s.conns = nil
}

// use returns a spare connection, ready for use, or nil.
func (s *spares) use(ctx context.Context, address string) *Conn {
	ctx, cancel := context.WithTimeout(ctx, spareWait)
	defer cancel()
	for c := s.take(address); c != nil; c = s.take(address) {
		if !c.ending.Load() && c.begin(ctx) == nil {
			s.refill(address)
			return c
		}
		_ = c.Close()
	}
	return nil
}

func (s *spares) take(address string) *Conn {
	s.mu.Lock()
	defer s.mu.Unlock()
	all := s.conns[address]
	switch len(all) {
	case 0:
		return nil
	case 1:
		delete(s.conns, address)
	default:
		s.conns[address] = all[1:]
	}
	return all[0]
}

// moveTo replaces the connections that rest on another line of the secret, if the other side has this one.
// All connections of a deleted line end together. If the spare ones were among them, probes and standbys
// would need a handshake, and could be too late: a healthy primary would be replaced.
func (s *spares) moveTo(line string) {
	var old []string
	s.mu.Lock()
	for address, all := range s.conns {
		if all[0].line != line {
			old = append(old, address)
		}
	}
	s.mu.Unlock()
	for _, address := range old {
		s.refill(address)
	}
}

// refill makes the missing connections to an address, a little later.
func (s *spares) refill(address string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx == nil || s.making[address] || s.conns[address] == nil && len(s.conns) >= maxSpared {
		return
	}
	s.making[address] = true
	ctx := s.ctx
	s.wait.Go(func() {
		select {
		case <-ctx.Done():
		case <-time.After(refillAfter):
		}
		for s.add(ctx, address) {
		}
	})
}

// add makes a connection, in place of the oldest if there are enough. It returns false if no more are to be made.
func (s *spares) add(ctx context.Context, address string) bool {
	c, err := s.connect(ctx, "tcp", address)
	s.mu.Lock()
	defer s.mu.Unlock()
	if err == nil {
		all := append(s.conns[address], c)
		if len(all) > sparesEach {
			_ = all[0].Close()
			all = all[1:]
		}
		if s.conns[address] = all; len(all) < sparesEach || all[0].line != c.line {
			return true
		}
	}
	delete(s.making, address)
	return false
}
