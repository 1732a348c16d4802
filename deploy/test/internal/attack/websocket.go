package attack

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protojson"
)

// socketBytes is just below the WebSocket message size limit.
const socketBytes = 16<<10 - 256

// socketProtocol is the WebSocket watch API. Each call is a message that creates a watch.
func socketProtocol() Protocol {
	return Protocol{name: "WebSocket", open: openSocket, message: socketMessage, multiplexed: true, singleStream: true}
}

func socketMessage(k kind, p parameters) message {
	create, padding := &pb.WatchCreateRequest{Key: []byte(quietKey)}, 0
	noPuts := []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}
	switch k {
	case plain, waiting:
	case small:
		padding = socketBytes
	case large:
		padding = largeBytes
	case expanding:
		create.Filters = slices.Repeat(noPuts, p.size(socketBytes/len("0, ")))
	case shortResponse:
		create.Key, create.StartRevision = []byte(shortKey), p.since+1
	case longResponse, events:
		create.Key, create.StartRevision, create.PrevKv = []byte(longKey), p.since+1, k == events
	case costly: // The server scans all changes but sends none.
		create.Key, create.RangeEnd = []byte(manyKeys), []byte(manyKeysEnd)
		create.StartRevision, create.Filters = p.since+1, noPuts
	}
	body := must(protojson.MarshalOptions{UseEnumNumbers: true}.Marshal(etcdWatch(create)))
	return message{body: append(body, bytes.Repeat([]byte(" "), p.size(padding))...)}
}

// socketConn is a WebSocket (RFC 6455).
type socketConn struct{ http *httpConn }

// The first byte of an unfragmented frame.
const (
	socketText  = 0x81
	socketClose = 0x88
)

func openSocket(raw net.Conn, password string) (conn, error) {
	h, err := upgrade(raw, password, "/v3/watch",
		"Host: localhost\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n")
	return socketConn{h}, err
}

func (s socketConn) send(m message, full bool) error {
	const masked, longLength = 0x80, 127
	header := binary.BigEndian.AppendUint64([]byte{socketText, masked | longLength}, uint64(len(m.body)))
	if _, err := s.http.socket.Write(append(header, 0, 0, 0, 0)); err != nil { // A zero mask is a no-op.
		return err
	}
	_, err := s.http.socket.Write(truncateBody(m.body, full))
	return err
}

func (s socketConn) receive() ([]byte, error) {
	for {
		first, text, err := s.readFrame()
		switch {
		case err != nil:
			return nil, err
		case first == socketClose:
			return nil, io.EOF
		case bytes.HasPrefix(text, []byte(`{"error"`)), bytes.Contains(text, []byte(`"canceled"`)):
			return nil, rejection{text: string(text)}
		case bytes.Contains(text, []byte(`"created"`)):
			return text, nil
		}
	}
}

// readFrame returns the first byte of the next frame, and the beginning of its payload.
func (s socketConn) readFrame() (first byte, text []byte, err error) {
	var header [2]byte
	if _, err := io.ReadFull(s.http.in, header[:]); err != nil {
		return 0, nil, err
	}
	length := int64(header[1])
	if size := map[byte]int{126: 2, 127: 8}[header[1]]; size > 0 {
		var number [8]byte
		if _, err := io.ReadFull(s.http.in, number[8-size:]); err != nil {
			return 0, nil, err
		}
		length = int64(binary.BigEndian.Uint64(number[:]))
	}
	text = make([]byte, min(length, 500))
	if _, err := io.ReadFull(s.http.in, text); err != nil {
		return 0, nil, err
	}
	_, err = io.CopyN(io.Discard, s.http.in, length-int64(len(text)))
	return header[0], text, err
}

func (socketConn) keepAlive() error { return nil }
