package attack

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"slices"
	"strings"
)

// recordHandshake is the content type of a TLS handshake record.
const recordHandshake = 0x16

// handshakeProtocol attacks the TLS handshake. Each call is a ClientHello, and no handshake is completed.
func handshakeProtocol() Protocol {
	return Protocol{
		name: "TLS handshake", preAuth: true, message: handshakeMessage,
		open: func(raw net.Conn, _ string) (conn, error) { return &handshakeConn{socket: raw}, nil },
	}
}

func handshakeMessage(k kind, p parameters) message {
	const maxHello, longHello = 60 << 10, 30 << 10 // crypto/tls accepts 64 KiB; our servers, 32 KiB.
	// The crypto/tls default has the most expensive key exchange and the largest messages.
	config := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"http/1.1"}}
	switch k {
	case waiting:
		if !p.trial {
			return message{} // Send nothing.
		}
	case large:
		config.NextProtos = append(config.NextProtos, slices.Repeat([]string{strings.Repeat("x", 255)}, p.size(longHello/256))...)
	case expanding:
		config.NextProtos = append(config.NextProtos, slices.Repeat([]string{"x"}, p.size(maxHello/2))...)
	case plain, small, shortResponse, longResponse, events, costly:
	}
	hello := new(recorder)
	_ = tls.Client(hello, config).HandshakeContext(context.Background()) // fails at the first read
	return message{body: hello.written}
}

// recorder is a connection that records writes and returns EOF on reads.
type recorder struct {
	net.Conn // nil
	written  []byte
}

// Read implements [net.Conn].
func (*recorder) Read([]byte) (int, error) { return 0, io.EOF }

// Write implements [net.Conn].
func (r *recorder) Write(b []byte) (int, error) {
	r.written = append(r.written, b...)
	return len(b), nil
}

// handshakeConn is a connection before the TLS handshake. It carries a single call.
type handshakeConn struct {
	socket    net.Conn
	responded bool
}

func (h *handshakeConn) send(m message, full bool) error {
	_, err := h.socket.Write(truncateBody(m.body, full))
	return err
}

func (h *handshakeConn) receive() ([]byte, error) {
	first := make([]byte, 1)
	for h.responded { // Wait for the connection to close.
		if _, err := io.CopyN(io.Discard, h.socket, 1<<10); err != nil {
			return nil, err
		}
	}
	if _, err := io.ReadFull(h.socket, first); err != nil {
		return nil, err
	}
	h.responded = true
	if first[0] != recordHandshake {
		return nil, rejection{text: "TLS alert"}
	}
	return first, nil
}

func (*handshakeConn) keepAlive() error { return nil }
