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

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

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
