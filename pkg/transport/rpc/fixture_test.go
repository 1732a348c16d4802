package rpc

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/frame"
)

const address = "b:80"

// fixture is a client on host a and a server on host b, in a synctest bubble. When withFixture returns, it has checked
// that neither leaked a goroutine or a quota charge.
type fixture struct {
	*Client
	t                          *testing.T
	net                        *memnet.Net
	service                    *fakeService // the server's backend; configure it before the first call
	server                     *Server
	clientLedger, serverLedger *quota.Ledger
}

// fixtureBytes is the memory quota of the fixture's caller. Large requests may use seven eighths of it.
const (
	fixtureBytes = 96 << 20
	largeBytes   = fixtureBytes / 8 * 7
)

// newLedger returns a ledger that attributes every request to the caller of an unencrypted connection.
func newLedger() *quota.Ledger {
	pool := quota.Amounts{quota.Calls: 4 * MaxInFlight, quota.Watches: 4, quota.Bytes: fixtureBytes / 3 * 4}
	return quota.NewLedger(quota.Limits{Clients: pool, Members: pool}, func(context.Context) quota.Caller {
		return quota.Caller{Kind: quota.Relay}
	})
}

// reserve charges bytes to the fixture's caller, simulating its other requests.
func (f *fixture) reserve(l *quota.Ledger, bytes int64) *quota.Charge {
	synctest.Wait()
	charge := l.Charge(f.t.Context())
	charge.Overdraw(quota.Bytes, bytes)
	return &charge
}

// withFixture runs fn with a client and a server.
func withFixture(t *testing.T, fn func(t *testing.T, f *fixture)) {
	t.Helper()
	withHandler(t, func(f *fixture) http.Handler {
		f.server = NewServer(Services{Local: f.service, Any: f.service, CheckServing: f.service.CheckServing}, f.serverLedger, zerolog.Nop())
		return f.server
	}, fn)
}

// withRawServer runs fn against serve, which speaks the frame protocol directly.
func withRawServer(t *testing.T, serve func(conn net.Conn, in *bufio.Reader), fn func(t *testing.T, f *fixture)) {
	t.Helper()
	withHandler(t, func(*fixture) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			conn, in, err := frame.Accept(w, r, Protocol)
			if err != nil {
				return
			}
			defer conn.Close()
			serve(conn, in)
		})
	}, fn)
}

func withHandler(t *testing.T, handler func(f *fixture) http.Handler, fn func(t *testing.T, f *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t, net: memnet.New(1), service: new(fakeService), clientLedger: newLedger(), serverLedger: newLedger()}
		ln, err := f.net.Host("b").Listen(t.Context(), address)
		require.NoError(t, err)
		srv := &http.Server{Handler: handler(f), ReadHeaderTimeout: time.Second}
		var wg sync.WaitGroup
		wg.Go(func() { _ = srv.Serve(ln) })
		f.connect(defaultConns)
		defer func() { // also runs if fn fails
			f.Client.Close()
			if f.server != nil {
				f.server.Close()
			}
			_ = srv.Close()
			wg.Wait()
			f.net.Close()
		}()
		fn(t, f)
		f.Client.Close()
		if f.server != nil {
			f.server.Close()
		}
		for _, r := range []quota.Resource{quota.Calls, quota.Watches, quota.Bytes} {
			require.Zero(t, f.clientLedger.Used(r), "leaked %v", r)
			require.Zero(t, f.serverLedger.Used(r), "leaked %v", r)
		}
	})
}

// connect replaces the fixture's client with one that uses up to conns connections.
func (f *fixture) connect(conns int) {
	if f.Client != nil {
		f.Client.Close()
	}
	f.Client = NewClient(ClientOptions{Dial: f.net.Host("a").Dial, Address: address, Conns: conns, Ledger: f.clientLedger})
}

// settled reports whether the client has no calls in flight.
func (f *fixture) settled() bool { return settled(f.Client) }

func settled(c *Client) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range c.slots {
		if conn := c.slots[i].conn; conn != nil && !conn.settled() {
			return false
		}
	}
	return true
}

func (c *clientConn) settled() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.calls) == 0 && c.bytesInFlight == 0 && c.inFlight.Load() == 0
}

// fakeService is a [kv.Service] with optional hooks. Without a hook, a method responds immediately.
type fakeService struct {
	txn          func(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error)
	read         func(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error)
	watch        func(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error)
	checkServing func(ctx context.Context, forward bool) error
}

// Txn echoes the entries that were put.
func (s *fakeService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if s.txn != nil {
		return s.txn(ctx, t)
	}
	res := &kv.TxnResult{Succeeded: true, Ops: make([]kv.OpResult, len(t.Then))}
	for i, op := range t.Then {
		res.Ops[i].Entries = []*kv.Entry{{Key: op.Key, Value: op.Value, Version: 1}}
	}
	return res, nil
}

func (s *fakeService) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if s.read != nil {
		return s.read(ctx, r)
	}
	return &kv.RangeResult{}, nil
}

func (s *fakeService) Lease(_ context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	return &kv.LeaseResult{Leases: []kv.Lease{{ID: r.ID, TTL: time.Minute, Keys: []string{"a"}}}}, nil
}

func (s *fakeService) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	return s.watch(ctx, w)
}

func (s *fakeService) CheckServing(ctx context.Context, _ protocol.MapID, forward bool) error {
	if s.checkServing != nil {
		return s.checkServing(ctx, forward)
	}
	return nil
}

// blockTxns makes transactions block until their context is done, and returns a channel that receives the context's
// error.
func (s *fakeService) blockTxns() (errC chan error) {
	errC = make(chan error, 1)
	s.txn = func(ctx context.Context, _ *kv.Txn) (*kv.TxnResult, error) {
		<-ctx.Done()
		select {
		case errC <- ctx.Err():
		default: // only the first is reported
		}
		return nil, ctx.Err()
	}
	return errC
}

// put writes a value and checks that it is echoed.
func (f *fixture) put(ctx context.Context, key, value string) error {
	return put(ctx, f.Client, key, value)
}

func put(ctx context.Context, c *Client, key, value string) error {
	res, err := c.Txn(ctx, putTxn(key, value))
	if err == nil && len(res.Ops) > 0 && (res.Ops[0].Entries[0].Key != key || res.Ops[0].Entries[0].Value != value) {
		return fmt.Errorf("response for %.20q belongs to another call", key)
	}
	return err
}

func putTxn(key, value string) *kv.Txn {
	return &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: key, Value: value}}}
}

// putAsync starts a put and returns a channel that receives its result.
func (f *fixture) putAsync(key, value string) chan error {
	err := make(chan error, 1)
	go func() { err <- f.put(f.t.Context(), key, value) }()
	return err
}

// series is a range with the given number of entries and value size.
type series struct {
	entries, size int
	served        atomic.Int32
	fail          func() error // if set, can fail a page request
}

func seriesEntry(i, size int) *kv.Entry {
	return &kv.Entry{Key: fmt.Sprintf("%08d", i), Value: patternData[i%256:][:size], Create: 1, Mod: kv.Revision(i + 1), Version: 1}
}

// read returns one page.
func (s *series) read(_ context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if s.fail != nil {
		if err := s.fail(); err != nil {
			return nil, err
		}
	}
	at := 0
	if r.Key != "" {
		last, _ := strconv.Atoi(r.Key[:8])
		at = last + 1
	}
	res := &kv.RangeResult{Node: "app1", Revision: 7, Seq: 9}
	for size := 0; at < s.entries && (size == 0 || size+s.size <= kv.PageBytes); size += s.size {
		res.Entries = append(res.Entries, seriesEntry(at, s.size))
		at++
	}
	s.served.Add(int32(len(res.Entries)))
	res.More = at < s.entries
	return res, nil
}

// rangeAll reads the entire key range.
func (f *fixture) rangeAll() (*kv.RangeResult, error) {
	return f.Range(f.t.Context(), &kv.RangeRequest{End: kv.NoEnd})
}

// drain reads a series to its end and returns the number of entries.
func drain(ctx context.Context, t *testing.T, res *kv.RangeResult, size int) (n int, err error) {
	t.Helper()
	defer res.Close()
	for {
		entries, err := res.Next(ctx)
		if err != nil || len(entries) == 0 {
			return n, err
		}
		for _, e := range entries {
			if *e != *seriesEntry(n, size) {
				require.Equal(t, seriesEntry(n, size), e)
			}
			n++
		}
	}
}

// rawClient speaks the frame protocol directly.
type rawClient struct {
	t    *testing.T
	conn net.Conn
	in   *bufio.Reader
}

func (f *fixture) dialRaw() *rawClient {
	conn, in, err := frame.Dial(f.t.Context(), f.net.Host("a").Dial, address, Path, Protocol)
	require.NoError(f.t, err)
	return &rawClient{f.t, conn, in}
}

func (c *rawClient) write(frames []byte) {
	_, err := c.conn.Write(frames)
	require.NoError(c.t, err)
}

func (c *rawClient) read() (frame.Type, []byte) {
	h, payload, err := frame.Read(c.in, nil)
	require.NoError(c.t, err)
	return h.Type, payload
}

// callFrame returns the initial frame of a call, containing text[:bytes].
func callFrame(number uint64, m Method, text string, bytes int) []byte {
	b := appendCallHeader(beginCallFrame(nil), callHeader{method: m, length: len(text)})
	header := len(b)
	b = append(b, text[:bytes]...)
	sealCallFrame(b, frameCall, number, header)
	return b
}

func encodedTxn(t *kv.Txn) string { return string(kv.AppendTxn(nil, t)) }

// okFrame returns the first part of a successful response.
func okFrame(t frame.Type, number uint64, text string) []byte {
	return appendPart(nil, t, number, []byte("\x00"+text))
}

// readCallNumber reads a frame and returns its call number.
func readCallNumber(in *bufio.Reader) uint64 {
	_, payload, _ := frame.Read(in, nil)
	number, _, _ := cutCallNumber(payload)
	return number
}

// patternData is a byte pattern that exposes lost or reordered bytes.
var patternData = func() string {
	b := make([]byte, MaxCall+1<<10)
	for i := range b {
		b[i] = byte(i ^ i>>8 ^ i>>16)
	}
	return string(b)
}()

func pattern(n int) string { return patternData[:n] }

// timeoutContext returns a context that expires after d.
func timeoutContext(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}
