package replica

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/wire"
)

// handshake says hello on a new connection. From its beginning nothing of an earlier
// connection has an effect, and its answer has none once a newer connection or a newer epoch
// has begun.
func (f *standby) handshake(conn net.Conn, in *bufio.Reader) (replication.ConnID, welcomeMessage, error) {
	var w welcomeMessage
	core := f.core.lock()
	id := core.newConn()
	hello, err := core.Dialled(id)
	rec, accepted := core.MapConfig(), core.Accepted()
	core.unlock()
	if err != nil {
		return 0, w, err
	}
	_ = conn.SetDeadline(time.Now().Add(f.atLeast(silence))) // a dead connection shows at the write
	if _, err := conn.Write(encodeJSON(frameHello, accepted, helloMessage{
		V: wire.Format, Cluster: f.opts.Cluster(), Map: f.opts.Map, UUID: hello.UUID, Boot: hello.Boot,
		Name: f.opts.Name, Last: hello.Last, Boundaries: hello.Boundaries, Record: &rec,
	})); err != nil {
		return 0, w, err
	}
	h, payload, err := frame.Read(in, nil)
	if err != nil {
		return 0, w, fmt.Errorf("wait for the primary's welcome: %w", err)
	}
	if h.Type != frameWelcome {
		return 0, w, f.core.refused(h, payload)
	}
	if err := json.Unmarshal(payload, &w); err != nil {
		return 0, w, fmt.Errorf("the primary's welcome is not valid: %w", err)
	}
	if err := wire.CheckFormat(w.V); err != nil {
		return 0, w, err
	}
	core = f.core.lock()
	defer core.unlock()
	return id, w, core.Welcomed(id, h.Epoch, w.Part)
}

// refused takes the map record from the frame with which the other side ends a stream.
func (c *core) refused(h frame.Header, payload []byte) error {
	var m refuseMessage
	if h.Type != frameRefuse || json.Unmarshal(payload, &m) != nil {
		return fmt.Errorf("the primary sent a frame of type %d where its welcome belongs", h.Type)
	}
	if m.Record != nil {
		c.assign(*m.Record)
	}
	return &problem.Error{Code: m.Code, Detail: m.Detail}
}
