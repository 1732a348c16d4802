package secure

import (
	"sync"
	"time"
)

const (
	// strangerPlaces bounds the handshakes of strangers at a time, and hostPlaces those from
	// one address.
	strangerPlaces = 32
	hostPlaces     = strangerPlaces / 4
	// memberPlaces bounds the handshakes from an address in the registry. They have places of
	// their own, so no stranger can keep them out.
	memberPlaces = 32
	// maxStrangers bounds the strangers that wait for a place or have one. They take a little
	// memory each.
	maxStrangers = 1024
)

// places are the places for handshakes.
type places struct {
	known func(host string) bool // true for an address in the registry
	most  int                    // strangers that wait for a place or have one; a quarter of them from one address

	strangers chan struct{}
	mu        sync.Mutex // guards the fields below
	hosts     map[string]*host
	waiting   int // strangers, with or without a place
}

// host is an address from which connections are being set up.
type host struct {
	places  chan struct{}
	known   bool
	waiting int // with or without a place
}

func newPlaces(known func(host string) bool, most int) *places {
	return &places{known: known, most: min(most, maxStrangers), strangers: make(chan struct{}, strangerPlaces), hosts: map[string]*host{}}
}

// enter waits for a place for a handshake from an address, for handshakeTimeout at most. The
// caller must call leave, unless it is nil: then there are too many already.
func (p *places) enter(from string, end <-chan struct{}) (leave func()) {
	h := p.join(from)
	if h == nil {
		return nil
	}
	late := time.NewTimer(handshakeTimeout)
	defer late.Stop()
	taken := []chan struct{}{h.places}
	if !h.known {
		taken = append(taken, p.strangers)
	}
	leave = func() {
		for _, places := range taken {
			<-places
		}
		p.part(from, h)
	}
	for i, places := range taken {
		select {
		case places <- struct{}{}:
			continue
		case <-late.C:
		case <-end:
		}
		taken = taken[:i]
		leave()
		return nil
	}
	return leave
}

// join counts a connection; it returns nil if there are too many.
func (p *places) join(from string) *host {
	known := p.known != nil && p.known(from)
	p.mu.Lock()
	defer p.mu.Unlock()
	h := p.hosts[from]
	switch {
	case h != nil && h.waiting >= p.most/4, !known && p.waiting >= p.most:
		return nil
	case h == nil:
		h = &host{places: make(chan struct{}, hostPlaces), known: known}
		if known {
			h.places = make(chan struct{}, memberPlaces)
		}
		p.hosts[from] = h
	}
	h.waiting++
	if !h.known {
		p.waiting++
	}
	return h
}

func (p *places) part(from string, h *host) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !h.known {
		p.waiting--
	}
	if h.waiting--; h.waiting == 0 {
		delete(p.hosts, from)
	}
}
