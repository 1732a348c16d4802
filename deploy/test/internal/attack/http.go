package attack

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
)

func httpProtocol() Protocol {
	return Protocol{name: "HTTP", open: openHTTP, message: httpMessage, txn: httpTxn}
}

func httpMessage(k kind, p parameters) message {
	switch k {
	case plain:
		if p.anonymous {
			return httpGet("/livez")
		}
	case waiting:
		return httpGet("/v1/watch?prefix=" + quietKey)
	case small:
		m := httpGet("/v1/kv/" + tinyKey) // The server must discard the body.
		switch {
		case p.writer:
			m = httpPut(markKey, nil)
		case p.anonymous:
			m = httpGet("/livez")
		}
		m.body = filler(p.size(smallBytes))
		return m
	case large:
		return httpPut(markKey, filler(p.size(largeBytes)))
	case expanding: // Delete keys that do not exist.
		body := mergePatch("~", 1+p.size(expandingBytes/len(`"~abcd":null,`)), "null")
		return message{method: http.MethodPatch, path: "/v1/state", body: body, writes: true}
	case shortResponse:
		if p.anonymous {
			return httpGet("/health")
		}
		return httpGet("/v1/kv/" + shortKey)
	case longResponse:
		return httpGet("/v1/kv/" + longKey)
	case events:
		if p.resume {
			return httpGet(fmt.Sprintf("/v1/watch?prefix=%s&since=%d", longKey, p.since))
		}
		return httpGet("/v1/watch?prefix=" + longKey)
	case costly:
		if p.anonymous {
			return httpGet("/health") // performs a linearizable read
		}
		return httpGet("/v1/watch?prefix=" + manyKeys)
	}
	return httpGet("/v1/kv/" + tinyKey)
}

// httpTxn returns a transaction with many short conditions.
func httpTxn(_ kind, p parameters) message {
	const condition = `{"key":"~","exists":false}`
	conditions := strings.Repeat(condition+",", p.size(expandingBytes/len(condition))) + condition
	body := `{"if":[` + conditions + `],"then":[{"key":"~","delete":true}]}`
	return message{method: http.MethodPost, path: "/v1/txn", body: []byte(body), writes: true}
}

func httpGet(path string) message { return message{method: http.MethodGet, path: path} }

func httpPut(key string, value []byte) message {
	return message{method: http.MethodPut, path: "/v1/kv/" + key, body: value, writes: true}
}

func filler(size int) []byte { return bytes.Repeat([]byte("x"), size) }

// mergePatch returns a JSON merge patch that sets the given number of keys to value.
func mergePatch(prefix string, keys int, value string) []byte {
	b := []byte{'{'}
	for i := range int64(keys) {
		b = strconv.AppendInt(append(append(b, '"'), prefix...), i, 36)
		b = append(append(append(b, `":`...), value...), ',')
	}
	b[len(b)-1] = '}'
	return b
}

// httpConn is an HTTP/1.1 connection that supports pipelining.
type httpConn struct {
	socket   net.Conn
	in       *bufio.Reader
	password string
	last     *http.Response // its body may be unread
}

func openHTTP(raw net.Conn, password string) (conn, error) {
	socket, err := encrypt(raw, "http/1.1")
	if err != nil {
		return nil, err
	}
	return &httpConn{socket: socket, in: bufio.NewReader(socket), password: password}, nil
}

// upgrade opens a connection and upgrades it to another protocol. fields holds the required headers, including Host.
func upgrade(raw net.Conn, password, path, fields string) (*httpConn, error) {
	c, err := openHTTP(raw, password)
	if err != nil {
		return nil, err
	}
	h := c.(*httpConn)
	if err := h.sendHeader(http.MethodGet, path, "Connection: Upgrade\r\n"+fields); err != nil {
		return nil, err
	}
	_, err = h.receive()
	return h, err
}

func (h *httpConn) sendHeader(method, path, fields string) error {
	if h.password != "" {
		fields += "Authorization: Bearer " + h.password + "\r\n"
	}
	_, err := fmt.Fprintf(h.socket, "%s %s HTTP/1.1\r\n%s\r\n", method, path, fields)
	return err
}

func (h *httpConn) send(m message, full bool) error {
	fields := fmt.Sprintf("Host: localhost\r\nPrefer: return=minimal\r\nContent-Length: %d\r\n", len(m.body))
	if err := h.sendHeader(m.method, m.path, fields); err != nil || len(m.body) == 0 {
		return err
	}
	_, err := h.socket.Write(truncateBody(m.body, full))
	return err
}

func (h *httpConn) receive() ([]byte, error) {
	if h.last != nil {
		if _, err := io.Copy(io.Discard, h.last.Body); err != nil {
			return nil, err
		}
	}
	res, err := http.ReadResponse(h.in, nil) //nolint:bodyclose // The next call reads the rest.
	if err != nil {
		return nil, err
	}
	h.last = res
	text := make([]byte, 400)
	n, _ := res.Body.Read(text) // Streams never end. Any error recurs in the next call.
	text = text[:n]
	if res.StatusCode < http.StatusMultipleChoices && !bytes.HasPrefix(text, []byte(`{"error"`)) {
		return text, nil
	}
	denied := res.StatusCode == http.StatusUnauthorized || res.StatusCode == http.StatusForbidden
	if _, detail, found := bytes.Cut(text, []byte(`"detail":`)); found {
		text = detail
	}
	return nil, rejection{res.Status + " " + strings.TrimSpace(string(text)), denied || isWrongPassword(string(text))}
}

func (*httpConn) keepAlive() error { return nil }
