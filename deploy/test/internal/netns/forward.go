package netns

import (
	"bytes"
	"time"
)

// maxQueueDelay is the maximum queueing delay on a rate-limited link.
const maxQueueDelay = 100 * time.Millisecond

// forward delivers a packet according to its link's settings. It does not retain data.
func (n *Network) forward(from *Host, data []byte) {
	p, ok := parse(data)
	if !ok {
		return // not IPv4, such as kernel background traffic
	}
	to, copies, delay := n.route(from, p, len(data))
	if to == nil {
		return
	}
	if delay == 0 {
		for range copies {
			to.receive(data)
		}
		return
	}
	buf := bytes.Clone(data)
	for range copies {
		n.delayed.after(delay, func() { to.receive(buf) })
	}
}

// receive delivers a packet to the host, or drops it if the host cannot accept it.
func (h *Host) receive(data []byte) { _, _ = h.tun.Write(data) }

// route returns a packet's destination, the number of copies to deliver, and the delay. A nil host means that the
// packet is dropped.
func (n *Network) route(from *Host, p packet, size int) (to *Host, copies int, delay time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	to = n.hosts[p.to]
	if to == nil || to == from {
		return nil, 0, 0
	}
	s := n.direction(from.name, to.name)
	queued := max(0, time.Until(s.busyUntil))
	if s.link.Cut || queued >= maxQueueDelay || s.isAbandoned(p) || n.random() < s.link.Loss {
		s.traffic.Dropped++
		return nil, 0, 0
	}
	copies, delay = 1, s.link.Delay
	if s.link.Rate > 0 {
		queued += time.Duration(size) * time.Second / time.Duration(s.link.Rate)
		s.busyUntil, delay = time.Now().Add(queued), delay+queued
	}
	if n.random() < s.link.Duplicate {
		copies = 2
	}
	if n.random() < s.link.Reorder {
		delay = 0
	}
	s.traffic.Delivered += copies
	return to, copies, delay
}

// isAbandoned reports whether p belongs to an abandoned connection.
func (s *linkState) isAbandoned(p packet) bool {
	if s.newFlows == nil || !p.tcp {
		return false
	}
	if p.syn {
		s.newFlows[p.flow()] = true
	}
	return !s.newFlows[p.flow()]
}
