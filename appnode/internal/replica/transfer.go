package replica

import (
	"io"
	"net/http"
	"strconv"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/web"
)

// The transfer of a snapshot can go on after a break. The primary keeps the state that it began with,
// and a state always has the same bytes. So it encodes the state again, and leaves out what has
// arrived. That needs no file and no buffer. The checksum at the end covers all parts.
const (
	paramStandby   = "standby"             // its uuid; without it, the transfer cannot go on
	paramTransfer  = "transfer"            // after a break: the value of headerTransfer
	paramOffset    = "offset"              // after a break: how many bytes have arrived
	headerTransfer = "Understudy-Transfer" // of the answer; version 0.1.0 has none
)

// send sends the published state to a standby, or the rest of an earlier one.
func (s *snapshots) send(w http.ResponseWriter, req *http.Request) {
	h, state, offset, err := s.transferOf(req)
	if err != nil {
		web.WriteError(w, err)
		return
	}
	defer s.streams.sent(h)
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("Connection", "close") // its deadlines stay with it
	w.Header().Set(headerTransfer, h.id)
	done := s.opts.Metrics.send()
	encode := func(w io.Writer) error { return state.EncodeTo(until{req.Context(), w}) }
	err = s.opts.Journal.StreamSnapshot(countedWriter{patient{w}, s.opts.Metrics.sentBytes}, offset, s.meta(state), encode)
	done(err)
	if err != nil {
		// The standby sees a snapshot without its end and asks again.
		s.opts.Log.Warn().Err(err).Msg("snapshot not sent whole")
	}
}

// transferOf returns the transfer that a request begins or resumes.
func (s *snapshots) transferOf(req *http.Request) (h *hold, state *store.View, offset uint64, err error) {
	query := req.URL.Query()
	if !query.Has(paramTransfer) {
		state = s.published.view.Load()
		return s.streams.beginTransfer(state.Position().Seq, protocol.UUID(query.Get(paramStandby)), state), state, 0, nil
	}
	if offset, err = strconv.ParseUint(query.Get(paramOffset), 10, 64); err != nil {
		return nil, nil, 0, problem.Errorf(problem.BadRequest, "the offset in a snapshot must be a number: %v", err)
	}
	if h, state = s.streams.resumeTransfer(query.Get(paramTransfer)); h == nil {
		return nil, nil, 0, problem.Errorf(problem.NotFound, "%s does not keep that snapshot any more", s.opts.Name)
	}
	return h, state, offset, nil
}

// snapshotPatience is how long a standby may take no byte of a snapshot: its disk may stall
// meanwhile. A frozen standby would keep the state and the journal here for ever.
const snapshotPatience = 30 * time.Second

// patient is an answer that is given up when its reader takes nothing of it.
type patient struct{ http.ResponseWriter }

// Write implements [io.Writer].
func (p patient) Write(b []byte) (int, error) {
	// An answer without deadlines has no connection, and does not wait.
	_ = http.NewResponseController(p.ResponseWriter).SetWriteDeadline(time.Now().Add(snapshotPatience))
	return p.ResponseWriter.Write(b)
}
