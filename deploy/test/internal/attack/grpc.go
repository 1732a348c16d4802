package attack

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"net"
	"slices"
	"strings"
	"sync"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// HTTP/2 defaults, in bytes.
const (
	initialWindow = 65535
	maxFrame      = 16 << 10
)

// grpcConn is a gRPC connection. It writes HTTP/2 frames directly, because package grpc cannot leave a message
// unfinished. It respects the server's flow-control windows but never extends its own, so it receives at most 64 KiB of
// responses.
type grpcConn struct {
	out       *bufio.Writer
	frames    *http2.Framer
	password  string
	responded map[uint32]bool // streams whose response receive has returned
	changed   chan struct{}   // wakes send

	mu                  sync.Mutex // guards the fields below
	stream              uint32     // latest stream, and the only one still sending
	streamEnded         bool
	streamWindow        int
	initialStreamWindow int // of a new stream
	window              int // of the connection
	err                 error
}

func openGRPC(raw net.Conn, password string) (conn, error) {
	socket, err := encrypt(raw, "h2")
	if err != nil {
		return nil, err
	}
	g := &grpcConn{
		out: bufio.NewWriter(socket), password: password, responded: map[uint32]bool{}, changed: make(chan struct{}, 1),
		initialStreamWindow: initialWindow, window: initialWindow,
	}
	g.frames = http2.NewFramer(g.out, socket)
	g.frames.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	_, _ = g.out.WriteString(http2.ClientPreface) // Errors are reported by Flush.
	_ = g.frames.WriteSettings()
	return g, g.out.Flush()
}

func (g *grpcConn) send(m message, full bool) error {
	g.mu.Lock()
	g.stream = (g.stream + 1) | 1
	stream := g.stream
	g.streamEnded, g.streamWindow = false, g.initialStreamWindow
	g.mu.Unlock()
	_ = g.frames.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: g.header(m), EndHeaders: true})
	prefix := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(m.body)))
	for _, rest := range [][]byte{prefix, truncateBody(m.body, full)} {
		for len(rest) > 0 {
			n, err := g.awaitWindow(min(len(rest), maxFrame))
			if n == 0 {
				return err
			}
			_ = g.frames.WriteData(stream, false, rest[:n])
			rest = rest[n:]
		}
	}
	if full && !m.stream {
		_ = g.frames.WriteData(stream, true, nil)
	}
	return g.out.Flush()
}

func (g *grpcConn) header(m message) []byte {
	fields := []string{
		":method", "POST", ":scheme", "https", ":path", m.method, ":authority", "localhost",
		"content-type", "application/grpc", "te", "trailers",
	}
	if g.password != "" {
		fields = append(fields, "token", g.password)
	}
	var b bytes.Buffer
	encoder := hpack.NewEncoder(&b)
	for pair := range slices.Chunk(fields, 2) {
		_ = encoder.WriteField(hpack.HeaderField{Name: pair[0], Value: pair[1], Sensitive: true}) // bypasses the HPACK table
	}
	return b.Bytes()
}

// awaitWindow waits for flow-control credit and returns how many of size bytes may be sent. It returns 0 if the stream
// or the connection is closed.
func (g *grpcConn) awaitWindow(size int) (int, error) {
	for {
		g.mu.Lock()
		n, ended, err := max(0, min(size, g.window, g.streamWindow)), g.streamEnded, g.err
		if ended || err != nil {
			n = 0
		}
		g.window, g.streamWindow = g.window-n, g.streamWindow-n
		g.mu.Unlock()
		if n > 0 || err != nil {
			return n, err
		}
		if err := g.out.Flush(); err != nil || ended {
			return 0, err
		}
		<-g.changed
	}
}

func (g *grpcConn) receive() ([]byte, error) {
	for {
		frame, err := g.frames.ReadFrame()
		g.update(frame, err)
		if err != nil {
			return nil, err
		}
		stream := frame.Header().StreamID
		if isResponse, err := grpcOutcome(frame); isResponse && !g.responded[stream] {
			g.responded[stream] = true
			return nil, err
		}
	}
}

// grpcOutcome reports whether frame starts a response or rejects a call.
func grpcOutcome(frame http2.Frame) (isResponse bool, err error) {
	switch f := frame.(type) {
	case *http2.DataFrame:
		return true, nil
	case *http2.RSTStreamFrame:
		return true, rejection{text: f.ErrCode.String()}
	case *http2.MetaHeadersFrame:
		var values []string
		for _, field := range f.RegularFields() {
			if field.Name == "grpc-status" || field.Name == "grpc-message" {
				values = append(values, field.Value)
			}
		}
		text := strings.Join(values, " ") + " "
		return f.StreamEnded(), rejection{text, isWrongPassword(text)}
	}
	return false, nil
}

// update applies the result of a read to the windows, and wakes send.
func (g *grpcConn) update(frame http2.Frame, err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.err = err
	switch f := frame.(type) {
	case *http2.SettingsFrame:
		if size, ok := f.Value(http2.SettingInitialWindowSize); ok {
			g.streamWindow += int(size) - g.initialStreamWindow
			g.initialStreamWindow = int(size)
		}
	case *http2.WindowUpdateFrame:
		switch f.StreamID {
		case 0:
			g.window += int(f.Increment)
		case g.stream:
			g.streamWindow += int(f.Increment)
		}
	case *http2.RSTStreamFrame:
		g.streamEnded = g.streamEnded || f.StreamID == g.stream
	}
	select {
	case g.changed <- struct{}{}:
	default:
	}
}

func (*grpcConn) keepAlive() error { return nil }
