package protocol_test

import (
	"reflect"

	"understudy.example/pkg/protocol"
)

// beatConn is a node's connection for heartbeats to one monitor. The network loses, repeats and reorders
// its messages. So the mirrors get less help than from a real connection, which ends at the first loss.
type beatConn struct {
	monitor *monitorProcess // that has the other end
	reports direction[protocol.MapReport, *protocol.MapReport]
	records direction[protocol.MapConfig, *protocol.MapConfig]
	closed  bool
}

// direction has the two ends of one direction of a connection.
type direction[T any, P protocol.Listed[T]] struct{ sender, receiver protocol.Mirror[T, P] }

// connTo returns the node's connection to a monitor, and opens one if there is none.
func (p *process) connTo(m *monitorProcess) *beatConn {
	c := p.beatConns[m.number]
	if c == nil || c.closed || c.monitor != m {
		c = &beatConn{monitor: m}
		p.beatConns[m.number] = c
	}
	return c
}

// carry sends the changes of a list. The receiver calls the returned function when they arrive, and gets
// the whole list. It must be the sender's: that is invariant 11. If the changes do not fit, the connection
// ends, and a new one carries the list at once.
func (d *direction[T, P]) carry(w *world, c *beatConn, list []T) func() []T {
	changes := d.sender.Diff(list)
	return func() []T {
		got, ok := d.receiver.Merge(changes)
		if !ok {
			c.closed = true
			fresh := new(direction[T, P])
			got, _ = fresh.receiver.Merge(fresh.sender.Diff(list))
		}
		if !reflect.DeepEqual(got, list) {
			w.check.fail(w, "a connection for heartbeats has left an old picture: %+v in place of %+v", got, list)
		}
		return got
	}
}
