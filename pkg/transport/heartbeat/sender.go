package heartbeat

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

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

// Message is a [wire.Heartbeat] in two parts. Each connection carries the second part only when it has
// changed: with 1,000 maps it is most of the message.
type Message struct {
	Beat []byte // JSON of all but State, Maps and Dropped
	// Maps has these three, and must not be modified afterwards. nil means the same as before.
	Maps *protocol.NodeReport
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

// Close closes the connection, if there is one.
func (s *Sender) Close() {
	if s.conn != nil {
		s.unbind()
		_ = s.conn.Close()
		s.conn, s.in, s.carried = nil, nil, carried{}
	}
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
