package redis

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"time"
)

// The test has its own client, because libraries hide the types that it must compare.

// reply is a RESP value as it was sent.
type reply struct {
	kind     byte   // the first byte
	text     string // the rest of the first line
	data     string // of a bulk or verbatim string
	elements []reply
}

func (r reply) String() string {
	switch {
	case r.elements != nil:
		return fmt.Sprintf("%c%v", r.kind, r.elements)
	case r.data != "":
		return fmt.Sprintf("%c%q", r.kind, r.data)
	}
	return string(r.kind) + r.text
}

type connection struct {
	net.Conn
	in *bufio.Reader
}

func (c connection) send(text string) error {
	if err := c.SetDeadline(time.Now().Add(patience)); err != nil {
		return err
	}
	_, err := io.WriteString(c, text)
	return err
}

// call sends one command, and returns its reply.
func (c connection) call(args ...string) (reply, error) {
	if err := c.send(encodeArray(args...)); err != nil {
		return reply{}, err
	}
	return c.read()
}

func (c connection) read() (reply, error) {
	line, err := c.in.ReadString('\n')
	if err != nil {
		return reply{}, err
	}
	r := reply{kind: line[0], text: strings.TrimSuffix(line[1:], "\r\n")}
	length, _ := strconv.Atoi(r.text) // Only the kinds below have one.
	if length < 0 {
		return r, nil
	}

	switch r.kind {
	case '$', '=':
		data := make([]byte, length+len("\r\n"))
		_, err = io.ReadFull(c.in, data)
		r.data = strings.TrimSuffix(string(data), "\r\n")
	case '*', '~', '>':
		r.elements, err = c.readAll(length)
	case '%':
		r.elements, err = c.readAll(2 * length)
	}
	return r, err
}

func (c connection) readAll(count int) (replies []reply, err error) {
	replies = make([]reply, count)
	for i := range replies {
		replies[i], err = c.read()
		if err != nil {
			return nil, err
		}
	}
	return replies, nil
}

func encodeArray(args ...string) string {
	var b strings.Builder
	fmt.Fprintf(&b, "*%d\r\n", len(args))
	for _, arg := range args {
		fmt.Fprintf(&b, "$%d\r\n%s\r\n", len(arg), arg)
	}
	return b.String()
}

// encodeInline quotes each argument in the simplest way that can express it.
func encodeInline(args ...string) string {
	var b strings.Builder
	for _, arg := range args {
		isPlain := !strings.ContainsFunc(arg, func(r rune) bool { return r < ' ' || r > '~' || r == '\\' })
		switch {
		case isPlain && arg != "" && !strings.ContainsAny(arg, ` "'`):
			b.WriteString(arg + " ")
		case isPlain:
			b.WriteString("'" + strings.ReplaceAll(arg, "'", `\'`) + "'\t")
		default:
			b.WriteString(quote(arg, `\x%02x`) + " ")
		}
	}
	return b.String() + "\r\n"
}

// quote encloses text in double quotes, and prints special bytes in the given format.
func quote(text, format string) string {
	quoted := []byte{'"'}
	for _, c := range []byte(text) {
		if c < ' ' || c > '~' || c == '"' || c == '\\' {
			quoted = fmt.Appendf(quoted, format, c)
		} else {
			quoted = append(quoted, c)
		}
	}
	return string(quoted) + `"`
}
