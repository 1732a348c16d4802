package heartbeat

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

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
