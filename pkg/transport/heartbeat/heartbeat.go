// Package heartbeat carries heartbeats from a node to a monitor, and the registry's state back.
// Both use one connection, which starts as an upgrade of [wire.PathHeartbeat]. That is cheaper
// than a request for each heartbeat, which is most of the work of an idle cluster.
//
// The node sends a heartbeat and waits for its answer before the next one. The monitor sends
// the registry's state only if it has changed; otherwise it answers with an empty frame.
//
// From [protocol.ChangesLevel] on, both directions carry only the maps that have changed. Callers
// always see whole lists. Each side reads both forms at every level.
package heartbeat

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// upgrade is the name in the Upgrade header.
const upgrade = "understudy-heartbeat-1"

const (
	// buffer is the size of a connection's read buffer, in bytes. A monitor has one for each
	// node.
	buffer = 4 << 10
	// answerTimeout bounds how long a node may take to read its answer.
	answerTimeout = time.Second
)

// Types of frames.
const (
	frameHeartbeat  frame.Type = 1 // node → monitor: Message.Beat
	frameAssignment frame.Type = 2 // monitor → node: wire.Assignment
	frameSame       frame.Type = 3 // monitor → node: the last assignment still holds
	frameRefused    frame.Type = 4 // monitor → node: web.ErrorBody
	frameMaps       frame.Type = 5 // node → monitor, before a heartbeat: Message.Maps, for this and all later ones

	frameMapsChanges       frame.Type = 6 // in place of frameMaps: mapsChanges
	frameAssignmentChanges frame.Type = 7 // in place of frameAssignment: assignmentChanges
)

var errChanges = errors.New("the changes do not fit the maps that the connection has carried")

// mapsChanges is Message.Maps with only the maps that have changed.
type mapsChanges struct {
	State   protocol.State                       `json:"state"`
	Maps    protocol.Changes[protocol.MapReport] `json:"maps"`
	Dropped []protocol.MapID                     `json:"dropped,omitempty"`
}

// assignmentChanges is an assignment with only the maps that have changed.
type assignmentChanges struct {
	Maps protocol.Changes[protocol.MapConfig] `json:"maps"`
	Rest wire.Assignment                      `json:"rest"` // without maps
}

// Message is a [wire.Heartbeat] in two parts. Each connection carries the second part only when it has
// changed: with 1,000 maps it is most of the message.
type Message struct {
	Beat []byte // JSON of all but State, Maps and Dropped
	// Maps has these three, and must not be modified afterwards. nil means the same as before.
	Maps *protocol.NodeReport
}

// Sender sends a node's heartbeats to one monitor. It is not safe for concurrent use.
type Sender struct {
	Dial    func(ctx context.Context, network, address string) (net.Conn, error)
	Monitor string        // host:port
	Timeout time.Duration // of a heartbeat with its answer, and the connection attempt

	conn   net.Conn // nil: none
	unbind func() bool
	in     *bufio.Reader
	carried
	out     []byte
	payload []byte
}

// carried is what the present connection has carried last. Every error but a refusal closes the
// connection, so the monitor has received all of it.
type carried struct {
	assignment *wire.Assignment
	records    protocol.ConfigMirror
	maps       *protocol.NodeReport
	form       frame.Type // of maps
	reports    protocol.ReportMirror
}

// Send sends a heartbeat, and returns the registry's state. The result is shared with later calls and must not be modified. A refusal by the
// monitor is a *problem.Error; any other error closes the connection. If the monitor has closed
// the connection meanwhile, Send opens a new one at once. A connection ends with the context of
// the call that opened it.
func (s *Sender) Send(ctx context.Context, heartbeat Message) (*wire.Assignment, error) {
	deadline := time.Now().Add(s.Timeout)
	reused := s.conn != nil
	assignment, err := s.attempt(ctx, heartbeat, deadline)
	if reused && s.conn == nil && !errors.Is(err, os.ErrDeadlineExceeded) && ctx.Err() == nil {
		assignment, err = s.attempt(ctx, heartbeat, deadline)
	}
	return assignment, err
}

func (s *Sender) attempt(ctx context.Context, heartbeat Message, deadline time.Time) (*wire.Assignment, error) {
	if s.conn == nil {
		if err := s.connect(ctx, deadline); err != nil {
			return nil, err
		}
	}
	assignment, err := s.exchange(heartbeat, deadline)
	if err != nil && problem.CodeOf(err) == "" {
		s.Close()
	}
	return assignment, err
}

func (s *Sender) connect(ctx context.Context, deadline time.Time) error {
	bounded, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	conn, in, err := frame.Dial(bounded, s.Dial, s.Monitor, wire.PathHeartbeat, upgrade)
	if err != nil {
		return err
	}
	s.conn, s.in = conn, in
	s.unbind = context.AfterFunc(ctx, func() { _ = conn.Close() }) // ends a pending read or write
	return nil
}

func (s *Sender) exchange(heartbeat Message, deadline time.Time) (*wire.Assignment, error) {
	if err := s.conn.SetDeadline(deadline); err != nil {
		return nil, err
	}
	maps, err := s.appendMaps(s.out[:0], heartbeat.Maps)
	if err != nil {
		return nil, fmt.Errorf("encode the maps of a heartbeat: %w", err)
	}
	s.out = frame.Append(maps, frameHeartbeat, 0, heartbeat.Beat)
	if _, err := s.conn.Write(s.out); err != nil {
		return nil, err
	}
	h, payload, err := frame.ReadUpTo(s.in, s.payload, wire.MaxMessage)
	if err != nil {
		return nil, err
	}
	s.payload = payload
	return s.take(h.Type, payload)
}

// appendMaps appends a frame with the maps, unless the connection has carried the same ones last. The
// level is that of this connection's monitor: another monitor may still run an older program. A new
// connection has no level yet.
func (s *Sender) appendMaps(dst []byte, maps *protocol.NodeReport) ([]byte, error) {
	form := frameMaps
	if s.assignment != nil && s.assignment.Level >= protocol.ChangesLevel {
		form = frameMapsChanges
	}
	// The first changes have all maps. They are sent at once, so that a failover does not pay for them.
	last, lastForm := s.maps, s.form
	s.maps, s.form = maps, form
	if maps == nil || form == lastForm && last != nil && (maps == last || maps.HasSameMaps(last)) {
		return dst, nil
	}
	var message any = maps
	if form == frameMapsChanges {
		message = mapsChanges{State: maps.State, Maps: s.reports.Diff(maps.Maps), Dropped: maps.Dropped}
	}
	text, err := json.Marshal(message)
	return frame.Append(dst, form, 0, text), err
}

func (s *Sender) take(t frame.Type, payload []byte) (*wire.Assignment, error) {
	switch t {
	case frameAssignment:
		assignment := new(wire.Assignment)
		if err := json.Unmarshal(payload, assignment); err != nil {
			return nil, fmt.Errorf("the assignment of %s: %w", s.Monitor, err)
		}
		s.assignment = assignment
		return assignment, nil
	case frameAssignmentChanges:
		c := new(assignmentChanges)
		if err := json.Unmarshal(payload, c); err != nil {
			return nil, fmt.Errorf("the assignment of %s: %w", s.Monitor, err)
		}
		all, ok := s.records.Merge(c.Maps)
		if !ok {
			return nil, fmt.Errorf("the assignment of %s: %w", s.Monitor, errChanges)
		}
		c.Rest.Maps = all
		s.assignment = &c.Rest
		return s.assignment, nil
	case frameSame:
		if s.assignment != nil {
			return s.assignment, nil
		}
	case frameRefused:
		var body web.ErrorBody
		if err := json.Unmarshal(payload, &body); err == nil && body.Code != "" {
			return nil, &problem.Error{Code: body.Code, Detail: body.Detail}
		}
	}
	return nil, fmt.Errorf("%s answers a heartbeat with a frame of type %d that has no meaning here", s.Monitor, t)
}

// Close closes the connection, if there is one.
func (s *Sender) Close() {
	if s.conn != nil {
		s.unbind()
		_ = s.conn.Close()
		s.conn, s.in, s.carried = nil, nil, carried{}
	}
}

// Receiver receives the heartbeats of all nodes at a monitor. Its zero value is ready to use,
// and its methods may be called concurrently.
type Receiver struct {
	// last caches the newest encoded assignment: all nodes get the same one.
	last atomic.Pointer[encoded]
}

type encoded struct {
	assignment *wire.Assignment
	json       []byte // without the maps, if the assignment's level has changes
}

// Take handles a heartbeat, and returns the answer. beat must not be used after it has returned. maps
// has the node's present State, Maps and Dropped, which must not be modified. An error with a code is
// sent to the node; any other error closes the connection. The assignment must not be modified
// afterwards.
type Take func(beat []byte, maps *protocol.NodeReport) (*wire.Assignment, error)

// Serve upgrades a request, and calls take for each heartbeat until the connection closes. It returns
// false if the upgrade failed; the request has been answered then.
func (t *Receiver) Serve(w http.ResponseWriter, r *http.Request, take Take) bool {
	conn, in, err := frame.AcceptSized(w, r, upgrade, buffer)
	if err != nil {
		return false
	}
	defer conn.Close()
	defer context.AfterFunc(r.Context(), func() { _ = conn.Close() })() // the server has stopped
	var (
		maps     = new(protocol.NodeReport)
		reports  protocol.ReportMirror
		sent     *wire.Assignment
		records  protocol.ConfigMirror
		buf, out []byte
	)
	for {
		h, payload, err := frame.ReadUpTo(in, buf, wire.MaxMessage)
		if err == nil && (h.Type == frameMaps || h.Type == frameMapsChanges) {
			// The node does not send these maps again, even if its heartbeat is refused. So they are
			// kept here, or the connection ends.
			maps, err = decodeMaps(h.Type, payload, &reports)
			if err == nil {
				h, payload, err = frame.ReadUpTo(in, payload, wire.MaxMessage)
			}
		}
		if err != nil || h.Type != frameHeartbeat {
			return true
		}
		buf = payload
		assignment, err := take(payload, maps)
		switch {
		case err == nil && assignment == sent:
			out = frame.Append(out[:0], frameSame, 0, nil)
		case err == nil:
			sent = assignment
			out, err = t.appendAssignment(out[:0], assignment, &records)
		case problem.CodeOf(err) != "":
			out, err = appendRefusal(out[:0], err)
		}
		if err != nil || send(conn, out) != nil {
			return true
		}
	}
}

func decodeMaps(t frame.Type, payload []byte, reports *protocol.ReportMirror) (*protocol.NodeReport, error) {
	if t == frameMaps {
		maps := new(protocol.NodeReport)
		return maps, json.Unmarshal(payload, maps)
	}
	var c mapsChanges
	if err := json.Unmarshal(payload, &c); err != nil {
		return nil, err
	}
	all, ok := reports.Merge(c.Maps)
	if !ok {
		return nil, errChanges
	}
	return &protocol.NodeReport{State: c.State, Maps: all, Dropped: c.Dropped}, nil
}

// appendAssignment appends the form that the assignment's level allows. The monitor refuses the
// heartbeats of a node that does not know that level.
func (t *Receiver) appendAssignment(dst []byte, a *wire.Assignment, records *protocol.ConfigMirror) ([]byte, error) {
	whole := a.Level < protocol.ChangesLevel
	e := t.last.Load()
	if e == nil || e.assignment != a {
		common := *a
		if !whole {
			common.Maps = nil
		}
		text, err := json.Marshal(common)
		if err != nil {
			return nil, fmt.Errorf("encode the registry's assignment: %w", err)
		}
		e = &encoded{a, text}
		t.last.Store(e)
	}
	if whole {
		return frame.Append(dst, frameAssignment, 0, e.json), nil
	}
	changes, err := json.Marshal(records.Diff(a.Maps))
	if err != nil {
		return nil, fmt.Errorf("encode the changes of an assignment: %w", err)
	}
	// This is an assignmentChanges. The rest lists all nodes, and is not encoded again for each of them.
	return frame.Append(dst, frameAssignmentChanges, 0, fmt.Appendf(nil, `{"maps":%s,"rest":%s}`, changes, e.json)), nil
}

func appendRefusal(dst []byte, refusal error) ([]byte, error) {
	text, err := json.Marshal(web.ErrorBodyOf(refusal))
	if err != nil {
		return nil, fmt.Errorf("encode a refusal: %w", err)
	}
	return frame.Append(dst, frameRefused, 0, text), nil
}

func send(conn net.Conn, b []byte) error {
	if err := conn.SetWriteDeadline(time.Now().Add(answerTimeout)); err != nil {
		return err
	}
	_, err := conn.Write(b)
	return err
}
