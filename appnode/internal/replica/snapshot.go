package replica

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	// snapshotCheck is how often the growth of the journal is looked at.
	snapshotCheck = time.Second
	// holdTimes bounds the journal that is kept for standbys that catch up, as a multiple of
	// what it grows by between two snapshots.
	holdTimes = 4
)

// snapshots writes snapshots to this disk, sends them to standbys (transfer.go), and trims the journal.
type snapshots struct {
	opts      *Options
	room      *room
	records   *records
	published *published
	streams   *streams

	// The goroutine of run owns the fields below.
	previous protocol.Seq // that of the newest snapshot
	due      protocol.Seq // the journal before it may go, except for what standbys need
}

// run writes a snapshot whenever the journal has grown by the size of the last one, and by
// SnapshotBytes at least. So a byte of the journal costs no more than one of snapshots,
// however large the map.
//
// After each snapshot it trims the journal before the previous one. So a standby that
// returns finds at least as much journal as a snapshot would bring it. What standbys that
// catch up need stays longer, except on a full disk: no write ends in another snapshot there.
func (s *snapshots) run(ctx context.Context) {
	ticker := time.NewTicker(snapshotCheck)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		s.streams.forgetHolds(time.Now())
		if s.room.full.Load() {
			s.check(s.trim(), "journal not trimmed on a full disk")
		}
		written := s.records.written.Load()
		if written-s.records.snapshotAt.Load() < s.every() {
			continue
		}
		s.records.snapshotAt.Store(written)
		err := s.renew(ctx)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			// The journal still holds everything. The next try is due when that has grown a
			// little more, however large the map.
			s.records.snapshotAt.Add(s.opts.SnapshotBytes - s.every())
			s.check(err, "snapshot not written")
		}
	}
}

// every returns how much the journal grows between two snapshots, in bytes.
func (s *snapshots) every() int64 { return max(s.opts.SnapshotBytes, s.records.snapshotSize.Load()) }

// check logs an error, and ends the replica if the journal cannot be used any more.
func (s *snapshots) check(err error, message string) {
	if err != nil {
		s.opts.Log.Error().Err(err).Msg(message)
		s.records.checkJournal()
	}
}

// renew writes a snapshot, and trims the journal before the previous one.
func (s *snapshots) renew(ctx context.Context) error {
	at, err := s.write(ctx)
	if err != nil {
		return err
	}
	s.due = s.previous
	if err := s.trim(); err != nil {
		return err
	}
	s.previous = at
	return nil
}

func (s *snapshots) write(ctx context.Context) (protocol.Seq, error) {
	began := time.Now()
	view := s.published.view.Load()
	err := s.opts.Journal.WriteSnapshot(s.meta(view), func(w io.Writer) error { return view.EncodeTo(until{ctx, w}) })
	s.opts.Metrics.wrote(began, err)
	if err != nil {
		return 0, fmt.Errorf("write a snapshot at %s: %w", view.Position(), err)
	}
	s.records.snapshotSize.Store(sizeOfSnapshot(view))
	s.opts.Log.Info().Stringer("position", view.Position()).Int("keys", view.Len()).Dur("took_ms", time.Since(began)).Msg("snapshot written")
	return view.Position().Seq, nil
}

// meta describes a snapshot of view. The journal adds the boundaries.
func (s *snapshots) meta(view *store.View) journal.Meta {
	return journal.Meta{
		Cluster: s.opts.Cluster(), Map: s.opts.Map, Position: view.Position(), MapTime: view.MapTime(),
	}
}

// trim removes the journal's records below due that no standby needs.
func (s *snapshots) trim() error {
	if s.due == 0 {
		return nil
	}
	return s.opts.Journal.Trim(s.keepFrom(s.due))
}

// keepFrom returns the oldest record that is to stay, where those from seq on would do but
// for standbys that catch up. A standby begins anew when it needs a record that is gone, and
// would never be in sync while clients write fast. What is kept for standbys is bounded.
func (s *snapshots) keepFrom(seq protocol.Seq) protocol.Seq {
	if s.room.full.Load() {
		return seq
	}
	keep, limit := seq, holdTimes*s.every()
	for _, need := range s.streams.needed(time.Now()) {
		if need < keep && s.opts.Journal.BytesAfter(need-1) <= limit {
			keep = need
		}
	}
	return keep
}

// sizeOfSnapshot returns about how large a snapshot of a state is.
func sizeOfSnapshot(view *store.View) int64 {
	_, history := view.History()
	_, staged, _ := view.Stage()
	return view.Bytes() + history + staged
}

// until writes until ctx ends.
type until struct {
	ctx context.Context
	w   io.Writer
}

// Write implements [io.Writer].
func (u until) Write(p []byte) (int, error) {
	if err := u.ctx.Err(); err != nil {
		return 0, err
	}
	return u.w.Write(p)
}

// The transfer of a snapshot can go on after a break. The primary keeps the state that it began with,
// and a state always has the same bytes. So it encodes the state again, and leaves out what has
// arrived. That needs no file and no buffer. The checksum at the end covers all parts.
const (
	paramStandby   = "standby"             // its uuid; without it, the transfer cannot go on
	paramTransfer  = "transfer"            // after a break: the value of headerTransfer
	paramOffset    = "offset"              // after a break: how many bytes have arrived
	headerTransfer = "Understudy-Transfer" // of the answer; version 0.1.0 has none
)

// snapshotPatience is how long a standby may take no byte of a snapshot: its disk may stall
// meanwhile. A frozen standby would keep the state and the journal here for ever.
const snapshotPatience = 30 * time.Second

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

// patient is an answer that is given up when its reader takes nothing of it.
type patient struct{ http.ResponseWriter }

// Write implements [io.Writer].
func (p patient) Write(b []byte) (int, error) {
	// An answer without deadlines has no connection, and does not wait.
	_ = http.NewResponseController(p.ResponseWriter).SetWriteDeadline(time.Now().Add(snapshotPatience))
	return p.ResponseWriter.Write(b)
}

// errNotFilled tells that a snapshot of the primary's could not replace this copy.
var errNotFilled = errors.New("this copy was not filled")

// errFilled tells that one has, and that the records after it are next.
var errFilled = errors.New("reconnecting with the snapshot installed")

// fetchSnapshot replaces this copy by the primary's snapshot. It runs when no other
// goroutine writes the journal.
func (f *standby) fetchSnapshot(ctx context.Context, primary protocol.UUID, welcome welcomeMessage) error {
	address, ok := f.opts.Address(primary)
	if !ok {
		return errors.New("the primary's address is not known any more")
	}
	f.opts.Log.Warn().Uint64("have", uint64(welcome.Part)).Msg("the primary's journal no longer reaches back, fetching a snapshot")
	done := f.opts.Metrics.fetch()
	err := f.fetchFrom(ctx, address)
	done(err)
	if err != nil {
		return fmt.Errorf("%w: %w", errNotFilled, err)
	}
	return errFilled
}

func (f *standby) fetchFrom(ctx context.Context, address string) error {
	transport := &http.Transport{DialContext: f.dialImpatient, DisableCompression: true}
	defer transport.CloseIdleConnections()
	d := &download{ctx: ctx, standby: f, client: &http.Client{Transport: access.Transport(transport)}, address: address}
	if err := d.open(); err != nil {
		return err
	}
	defer func() { _ = d.body.Close() }() // that of the last request
	return f.records.install(countedReader{d, f.opts.Metrics.fetchBytes})
}

// download is a snapshot on its way from the primary. It goes on after a break: see transfer.go.
type download struct {
	ctx     context.Context
	standby *standby
	client  *http.Client
	address string

	body    io.ReadCloser
	id      string    // of the transfer; "": the primary cannot resume it
	arrived int64     // bytes
	brokeAt time.Time // zero if bytes have arrived since the last break
}

// open requests the bytes that have not arrived.
func (d *download) open() error {
	o := d.standby.opts
	query := url.Values{"map": {strconv.FormatUint(uint64(o.Map), 10)}, paramStandby: {string(o.Me.UUID)}}
	if d.id != "" {
		query.Set(paramTransfer, d.id)
		query.Set(paramOffset, strconv.FormatInt(d.arrived, 10))
	}
	req, err := http.NewRequestWithContext(d.ctx, http.MethodGet, "http://"+d.address+wire.PathSnapshot+"?"+query.Encode(), nil)
	if err != nil {
		return err
	}
	res, err := d.client.Do(req) //nolint:bodyclose // the download keeps it
	if err != nil {
		return fmt.Errorf("fetch a snapshot: %w", err)
	}
	switch id := res.Header.Get(headerTransfer); {
	case res.StatusCode != http.StatusOK:
		body, _ := io.ReadAll(io.LimitReader(res.Body, 64<<10)) // the status tells enough
		err = web.ParseError(res.StatusCode, res.Header, body)
	case d.id != "" && id != d.id:
		err = problem.Errorf(problem.NotFound, "another process answers at %s", d.address)
	default:
		d.body, d.id = res.Body, id
		return nil
	}
	_ = res.Body.Close() // it is given up either way
	return err
}

// Read implements [io.Reader]. A snapshot marks its own end, so even the end of an answer is a break.
func (d *download) Read(b []byte) (int, error) {
	for {
		n, err := d.body.Read(b)
		if n > 0 && !d.brokeAt.IsZero() {
			d.brokeAt = time.Time{}
			d.standby.trouble.Store(nil)
		}
		if d.arrived += int64(n); n > 0 || err == nil {
			return n, nil // the next call has the error again
		}
		if err = d.resume(err); err != nil {
			return 0, err
		}
	}
}

// resume asks for the rest, until the primary sends it, refuses it, or cannot keep it any more.
func (d *download) resume(cause error) error {
	_ = d.body.Close() // it is broken
	if d.id == "" || d.ctx.Err() != nil {
		return cause
	}
	if d.brokeAt.IsZero() {
		d.brokeAt = time.Now()
		d.standby.opts.Log.Warn().Err(cause).Int64("bytes", d.arrived).Msg("snapshot interrupted, asking for the rest")
	}
	for problem.CodeOf(cause) == "" && time.Since(d.brokeAt) < resumeFor {
		d.standby.trouble.Store(new(fmt.Errorf("the snapshot was interrupted after %s: %w", protocol.Size(d.arrived), cause)))
		if err := wake.Sleep(d.ctx, min(refillPause+time.Since(d.brokeAt), silence)); err != nil {
			return err
		}
		if cause = d.open(); cause == nil {
			return nil
		}
	}
	return cause
}

// dialImpatient dials a connection on which no read waits for longer than silence, once the answer has begun: a
// transfer that stalls on a half-open connection must end, so that it can go on on a new one.
func (f *standby) dialImpatient(ctx context.Context, network, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, f.atLeast(silence))
	defer cancel()
	conn, err := f.opts.Dial(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return &impatient{Conn: conn, silence: f.atLeast(silence)}, nil
}

// impatient is a connection for one answer. The primary may take many seconds before it begins: it has to sort a long
// history. If it dies meanwhile, the next one ends the wait.
type impatient struct {
	net.Conn
	silence time.Duration
	begun   bool
}

// Read implements [net.Conn].
func (c *impatient) Read(b []byte) (int, error) {
	limit := snapshotPatience
	if c.begun {
		limit = c.silence
	}
	if err := c.SetReadDeadline(time.Now().Add(limit)); err != nil {
		return 0, err
	}
	n, err := c.Conn.Read(b)
	c.begun = c.begun || n > 0
	return n, err
}
