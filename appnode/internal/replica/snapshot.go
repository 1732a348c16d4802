package replica

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"net/url"
	"strconv"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// This file has snapshots. They bound the journal, and fill a standby that cannot catch up from the journal.
//
// A snapshot is the encoded published state. That state is committed and never changes, so it is encoded without a
// lock, while writes go on. Each replica writes snapshots to its own disk, in any role, and then trims its journal.
//
// Trimming all records up to the newest snapshot would be the obvious way. But a standby that was away for a moment
// would then need the whole map. And under load, a standby that has loaded a snapshot would find the records after it
// trimmed, and would begin again forever. So the journal is trimmed only up to the snapshot before the newest.
// Records that a connected standby or a transfer (see retention) still needs stay longer, within a limit.
//
// A standby fetches a snapshot with an HTTP request of its own. The primary encodes its published state directly into
// the answer, and does not use its snapshot file. The standby keeps its old journal until the whole snapshot is
// verified (records.install).
//
// A transfer can resume after a break, which matters on a slow link. The primary keeps the state with which it began,
// and a state always encodes to the same bytes. So the primary encodes it again, and skips what has arrived. That
// needs no file and no buffer. The checksum at the end covers all parts.
//
// Skipping gigabytes can take longer than a standby waits for an answer. So the primary sends the status
// 102 Processing meanwhile, and the standby begins its wait anew with each one.

const (
	// snapshotCheckInterval is how often the growth of the journal is checked.
	snapshotCheckInterval = time.Second
	// retentionFactor bounds the journal that is kept for standbys, as a multiple of thresholdBytes.
	retentionFactor = 4
)

// snapshots writes snapshots to this disk, trims the journal, and sends snapshots to standbys.
type snapshots struct {
	opts      *Options
	space     *diskSpace
	records   *records
	published *published
	streams   *streams
	writeLock chan struct{} // serializes write, which a repair also calls, so that positions only advance

	// The goroutine of run owns the fields below.
	latestSeq  protocol.Seq // the seq of the newest snapshot
	trimBefore protocol.Seq // earlier records may be trimmed, unless a standby needs them
}

// run writes a snapshot whenever the journal has grown by thresholdBytes, until ctx ends. On a full disk it also
// trims what was kept for standbys: the journal cannot grow there, so no further snapshot would do that.
//
// It calls onTick once a second, so that an idle map needs no second timer.
func (s *snapshots) run(ctx context.Context, onTick func()) {
	ticker := time.NewTicker(snapshotCheckInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		onTick()
		s.streams.expireRetentions(time.Now())
		if s.space.full.Load() {
			s.handleError(s.trim(), "failed to trim journal on full disk")
		}
		written := s.records.writtenBytes.Load()
		if written-s.records.writtenAtSnapshot.Load() < s.thresholdBytes() {
			continue
		}
		s.records.writtenAtSnapshot.Store(written)
		err := s.writeAndTrim(ctx)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			// The journal still has all records. Try again after SnapshotBytes more, however large the map is.
			s.records.writtenAtSnapshot.Add(s.opts.SnapshotBytes - s.thresholdBytes())
			s.handleError(err, "failed to write snapshot")
		}
	}
}

// thresholdBytes returns how much the journal grows between two snapshots. It is at least the size of the last
// snapshot, so that snapshots write no more bytes than the journal does, however large the map is.
func (s *snapshots) thresholdBytes() int64 {
	return max(s.opts.SnapshotBytes, s.records.snapshotSize.Load())
}

// handleError logs err unless it is nil, and ends the replica if the journal has become unusable.
func (s *snapshots) handleError(err error, message string) {
	if err != nil {
		s.opts.Log.Error().Err(err).Msg(message)
		s.records.checkJournal()
	}
}

// writeAndTrim writes a snapshot, and trims the journal before the previous one.
func (s *snapshots) writeAndTrim(ctx context.Context) error {
	at, err := s.write(ctx)
	if err != nil {
		return err
	}
	s.trimBefore = s.latestSeq
	if err := s.trim(); err != nil {
		return err
	}
	s.latestSeq = at
	return nil
}

// write writes the published state to the disk as a snapshot, and returns its seq.
func (s *snapshots) write(ctx context.Context) (protocol.Seq, error) {
	s.writeLock <- struct{}{}
	defer func() { <-s.writeLock }()
	start := time.Now()
	view := s.published.view.Load()
	encode := func(w io.Writer) error { return view.EncodeTo(contextWriter{ctx, w}) }
	err := s.opts.Journal.WriteSnapshot(s.meta(view), encode)
	s.opts.Metrics.observeSnapshotWrite(start, err)
	if err != nil {
		return 0, fmt.Errorf("write a snapshot at %s: %w", view.Position(), err)
	}
	s.records.snapshotSize.Store(sizeOfSnapshot(view))
	s.opts.Log.Info().Stringer("position", view.Position()).Int("keys", view.Len()).Dur("took_ms", time.Since(start)).
		Msg("snapshot written")
	return view.Position().Seq, nil
}

// meta describes a snapshot of view. The journal adds the boundaries.
func (s *snapshots) meta(view *store.ReadView) journal.Meta {
	return journal.Meta{
		Cluster: s.opts.Cluster(), Map: s.opts.Map, Position: view.Position(), MapTime: view.MapTime(),
	}
}

// trim removes the records before trimBefore that no standby needs.
func (s *snapshots) trim() error {
	if s.trimBefore == 0 {
		return nil
	}
	return s.opts.Journal.Trim(s.retainFrom(s.trimBefore))
}

// retainFrom returns the oldest record to keep: seq, or an earlier one that a standby needs. A standby that is too far
// behind is ignored, and so are all on a full disk.
func (s *snapshots) retainFrom(seq protocol.Seq) protocol.Seq {
	if s.space.full.Load() {
		return seq
	}
	keep, limit := seq, retentionFactor*s.thresholdBytes()
	for _, need := range s.streams.neededSeqs(time.Now()) {
		if need < keep && s.opts.Journal.BytesAfter(need-1) <= limit {
			keep = need
		}
	}
	return keep
}

// sizeOfSnapshot estimates the size of a snapshot of a state, in bytes.
func sizeOfSnapshot(view *store.ReadView) int64 {
	_, history := view.History()
	_, staged, _ := view.Stage()
	return view.Bytes() + history + staged
}

// contextWriter is a writer that fails once ctx has ended. It interrupts the encoding of a large state.
type contextWriter struct {
	ctx context.Context
	w   io.Writer
}

// Write implements [io.Writer].
func (c contextWriter) Write(p []byte) (int, error) {
	if err := c.ctx.Err(); err != nil {
		return 0, err
	}
	return c.w.Write(p)
}

// These query parameters and this header let the transfer of a snapshot resume.
const (
	paramStandby   = "standby"             // the standby's uuid; without it, no state is kept
	paramTransfer  = "transfer"            // after a break: the value of headerTransfer
	paramOffset    = "offset"              // after a break: how many bytes have arrived
	headerTransfer = "Understudy-Transfer" // names the transfer
)

// snapshotStallTimeout is how long a standby may read nothing of a snapshot, for example because its disk stalls.
// Without a limit, a frozen standby would keep the state and the journal here forever. A standby waits as long for
// the first byte.
const snapshotStallTimeout = 30 * time.Second

// send sends the published state to a standby, or the rest of an interrupted transfer.
func (s *snapshots) send(w http.ResponseWriter, req *http.Request) {
	r, state, offset, err := s.openTransfer(req)
	if err != nil {
		web.WriteError(w, err)
		return
	}
	defer s.streams.finishSending(r)
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("Connection", "close") // The write deadline must not affect a later request.
	w.Header().Set(headerTransfer, r.id)
	done := s.opts.Metrics.beginSend()
	response := &snapshotResponse{w: w}
	encode := func(w io.Writer) error {
		return state.EncodeTo(contextWriter{req.Context(), progressWriter{w, response}})
	}
	out := countingWriter{response, s.opts.Metrics.sentBytes}
	err = s.opts.Journal.StreamSnapshot(out, offset, s.meta(state), encode)
	done(err)
	if err != nil {
		// The standby sees a snapshot without its end and asks again.
		s.opts.sampled(zerolog.WarnLevel).Err(err).Msg("failed to send snapshot")
	}
}

// openTransfer begins or resumes the transfer that a request asks for. The offset is the number of bytes that the
// standby has already.
func (s *snapshots) openTransfer(req *http.Request) (r *retention, state *store.ReadView, offset uint64, err error) {
	query := req.URL.Query()
	if !query.Has(paramTransfer) {
		s.awaitCompaction(req.Context(), protocol.UUID(query.Get(paramStandby)))
		state = s.published.view.Load()
		r = s.streams.beginTransfer(state.Position().Seq, protocol.UUID(query.Get(paramStandby)), state)
		return r, state, 0, nil
	}
	offset, err = strconv.ParseUint(query.Get(paramOffset), 10, 64)
	if err != nil {
		return nil, nil, 0, problem.Errorf(problem.BadRequest, "invalid snapshot offset: %v", err)
	}
	r, state = s.streams.resumeTransfer(query.Get(paramTransfer))
	if r == nil {
		return nil, nil, 0, problem.Errorf(problem.NotFound, "%s no longer retains that snapshot", s.opts.Name)
	}
	return r, state, offset, nil
}

// awaitCompaction waits until the history fits into a standby that has less memory than this node. That standby's hello
// has started the compaction. The wait ends long before the standby would give up, because a primary that cannot write
// cannot compact.
func (s *snapshots) awaitCompaction(ctx context.Context, standby protocol.UUID) {
	if _, smaller := s.published.memory.smallerHistory(standby); !smaller {
		return
	}
	s.published.await(ctx, snapshotStallTimeout/3, func(v *store.ReadView) bool {
		from, bytes := v.History()
		_, excess := s.published.memory.excessHistory(bytes)
		return excess <= bytes/4 || v.RevisionToFree(excess) <= from
	})
}

// progressInterval is the time between two signs of progress while a primary skips the start of a snapshot. A standby
// that does not know these signs takes the first for the start of the answer, and then waits only streamIdleTimeout.
const progressInterval = streamIdleTimeout / 4

// snapshotResponse is an HTTP answer on which each write may take snapshotStallTimeout.
type snapshotResponse struct {
	w            http.ResponseWriter
	started      bool // the first byte of the body is written
	lastProgress time.Time
}

// Write implements [io.Writer].
func (a *snapshotResponse) Write(b []byte) (int, error) {
	a.started = true
	a.extendDeadline()
	return a.w.Write(b)
}

// sendProgress sends an interim status, unless the answer has begun or the last one is recent.
func (a *snapshotResponse) sendProgress() {
	if a.started || time.Since(a.lastProgress) < progressInterval {
		return
	}
	a.lastProgress = time.Now()
	a.extendDeadline()
	a.w.WriteHeader(http.StatusProcessing)
}

func (a *snapshotResponse) extendDeadline() {
	// The error is ignored: a ResponseWriter without deadlines has no connection, and does not block.
	_ = http.NewResponseController(a.w).SetWriteDeadline(time.Now().Add(snapshotStallTimeout))
}

// progressWriter takes the encoded state before its start is skipped, and shows progress on the answer. A timer
// would also show progress if the encoder hung.
type progressWriter struct {
	w        io.Writer
	response *snapshotResponse
}

// Write implements [io.Writer].
func (p progressWriter) Write(b []byte) (int, error) {
	p.response.sendProgress()
	return p.w.Write(b)
}

// errSnapshotFailed means that the primary's snapshot could not be fetched or installed.
var errSnapshotFailed = errors.New("snapshot transfer failed")

// errSnapshotInstalled is no failure. It ends an attempt to follow the primary, so that the next one asks for the
// records after the snapshot.
var errSnapshotInstalled = errors.New("reconnecting with the snapshot installed")

// fetchSnapshot replaces this copy by the primary's snapshot. It never returns nil: success is errSnapshotInstalled.
// No syncer may be running.
func (s *standby) fetchSnapshot(ctx context.Context, primary protocol.UUID, welcome welcomeMessage) error {
	address, ok := s.opts.Address(primary)
	if !ok {
		return errors.New("the primary's address is no longer known")
	}
	s.opts.Log.Warn().Uint64("have", uint64(welcome.CommonEnd)).
		Msg("cannot catch up from the primary's journal, fetching snapshot")
	done := s.opts.Metrics.beginFetch()
	err := s.fetchFrom(ctx, address)
	done(err)
	if err != nil {
		return fmt.Errorf("%w: %w", errSnapshotFailed, err)
	}
	return errSnapshotInstalled
}

func (s *standby) fetchFrom(ctx context.Context, address string) error {
	transport := &http.Transport{DialContext: s.dialSnapshot, DisableCompression: true}
	defer transport.CloseIdleConnections()
	client := &http.Client{Transport: access.Transport(transport)}
	d := &download{ctx: ctx, standby: s, client: client, address: address}
	if err := d.open(); err != nil {
		return err
	}
	defer func() { _ = d.body.Close() }() // Each resumption replaces d.body.
	return s.records.install(countingReader{d, s.opts.Metrics.fetchBytes})
}

// download reads a snapshot from the primary. It resumes after a break, which its reader does not notice.
type download struct {
	ctx     context.Context
	standby *standby
	client  *http.Client
	address string

	body          io.ReadCloser
	id            string    // names the transfer; empty if the primary cannot resume it
	offset        int64     // how many bytes have arrived
	interruptedAt time.Time // when the present break began; zero if there is none
}

// open requests the bytes that have not arrived.
func (d *download) open() error {
	o := d.standby.opts
	query := url.Values{"map": {strconv.FormatUint(uint64(o.Map), 10)}, paramStandby: {string(o.Me.UUID)}}
	if d.id != "" {
		query.Set(paramTransfer, d.id)
		query.Set(paramOffset, strconv.FormatInt(d.offset, 10))
	}
	target := "http://" + d.address + wire.PathSnapshot + "?" + query.Encode()
	req, err := http.NewRequestWithContext(d.progressContext(), http.MethodGet, target, nil)
	if err != nil {
		return err
	}
	res, err := d.client.Do(req) //nolint:bodyclose // the download keeps it
	if err != nil {
		return fmt.Errorf("fetch a snapshot: %w", err)
	}
	switch id := res.Header.Get(headerTransfer); {
	case res.StatusCode != http.StatusOK:
		body, _ := io.ReadAll(io.LimitReader(res.Body, 64<<10)) // Without a body, the status is enough.
		err = web.ParseError(res.StatusCode, res.Header, body)
	case d.id != "" && id != d.id:
		err = problem.Errorf(problem.NotFound, "a different process is listening at %s", d.address)
	default:
		d.body, d.id = res.Body, id
		return nil
	}
	_ = res.Body.Close()
	return err
}

// progressContext returns the context for one request. After each sign of progress, the request waits for the answer
// as long as at first. The transport reports such a sign on the goroutine that reads the connection.
func (d *download) progressContext() context.Context {
	var conn *deadlineConn
	fault := fmt.Errorf("the snapshot was interrupted after %s, and the primary is preparing the rest",
		protocol.Size(d.offset))
	return httptrace.WithClientTrace(d.ctx, &httptrace.ClientTrace{
		GotConn: func(info httptrace.GotConnInfo) { conn, _ = info.Conn.(*deadlineConn) },
		Got1xxResponse: func(int, textproto.MIMEHeader) error {
			conn.started = false
			d.standby.fault.Store(&fault)
			return nil
		},
	})
}

// Read implements [io.Reader]. A snapshot marks its own end, and its reader stops there. So even io.EOF is a break.
func (d *download) Read(b []byte) (int, error) {
	for {
		n, err := d.body.Read(b)
		if n > 0 && !d.interruptedAt.IsZero() {
			d.interruptedAt = time.Time{}
			d.standby.fault.Store(nil)
		}
		d.offset += int64(n)
		if n > 0 || err == nil {
			return n, nil // If there was an error, the next read returns it again.
		}
		if err = d.resume(err); err != nil {
			return 0, err
		}
	}
}

// resume requests the rest of the snapshot after a break. It tries until the primary sends or refuses it, or
// resumeTimeout has passed.
func (d *download) resume(cause error) error {
	_ = d.body.Close()
	if d.id == "" || d.ctx.Err() != nil {
		return cause
	}
	if d.interruptedAt.IsZero() {
		d.interruptedAt = time.Now()
		d.standby.opts.Log.Warn().Err(cause).Int64("bytes", d.offset).Msg("snapshot transfer interrupted, resuming")
	}
	for problem.CodeOf(cause) == "" && time.Since(d.interruptedAt) < resumeTimeout {
		fault := fmt.Errorf("the snapshot was interrupted after %s: %w", protocol.Size(d.offset), cause)
		d.standby.fault.Store(&fault)
		if err := wake.Sleep(d.ctx, min(minRefetchDelay+time.Since(d.interruptedAt), streamIdleTimeout)); err != nil {
			return err
		}
		cause = d.open()
		if cause == nil {
			return nil
		}
	}
	return cause
}

// dialSnapshot dials a connection whose reads time out. A transfer that stalls on a half-open connection must fail,
// so that it can resume on a new one.
func (s *standby) dialSnapshot(ctx context.Context, network, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, s.linkTimeout(streamIdleTimeout))
	defer cancel()
	conn, err := s.opts.Dial(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return &deadlineConn{Conn: conn, timeout: s.linkTimeout(streamIdleTimeout)}, nil
}

// deadlineConn is a connection for one snapshot, with a deadline for each read. The first byte may take
// snapshotStallTimeout, because the primary may have to sort a long history first. If the primary dies meanwhile, the
// failover ends the role, and with it the wait.
type deadlineConn struct {
	net.Conn
	timeout time.Duration
	started bool // the first byte of the final answer has arrived
}

// Read implements [net.Conn].
func (c *deadlineConn) Read(b []byte) (int, error) {
	limit := snapshotStallTimeout
	if c.started {
		limit = c.timeout
	}
	if err := c.SetReadDeadline(time.Now().Add(limit)); err != nil {
		return 0, err
	}
	n, err := c.Conn.Read(b)
	c.started = c.started || n > 0
	return n, err
}
