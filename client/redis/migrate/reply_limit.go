package migrate

import (
	"bufio"
	"bytes"
	"errors"
	"net"
	"strconv"
)

const (
	// maxReplyBytes limits the memory for the replies to one pipeline.
	maxReplyBytes = 16 << 20
	// maxLargeReplyBytes applies instead to a request that cannot be divided further. Even that can return several large
	// values: XINFO includes two entries, and HSCAN all fields in a bucket of Redis's hash table.
	maxLargeReplyBytes = 4 * maxValueBytes
	// replyOverhead is the memory that an array's element needs in addition to its contents.
	replyOverhead = 48
)

var errReplyTooLarge = errors.New("a value exceeds 64 MiB, or a reply 256 MiB")

// limitedConn fails a read once the replies exceed a budget. Redis limits a page only by its number of elements, and
// the client library allocates whatever length a header announces, so headers are checked before it sees them.
type limitedConn struct {
	net.Conn
	in       *bufio.Reader
	budget   int64
	admitted int // bytes that have been charged but not yet read
}

func (c *limitedConn) Read(b []byte) (int, error) {
	if c.admitted == 0 {
		if err := c.admitNext(); err != nil {
			return 0, err
		}
	}

	n, err := c.in.Read(b[:min(len(b), c.admitted)])
	c.admitted -= n
	return n, err
}

// admitNext charges the next line and, if that is the header of a string, its contents.
func (c *limitedConn) admitNext() (err error) {
	var line []byte
	for !bytes.HasSuffix(line, []byte("\n")) {
		if line, err = c.in.Peek(len(line) + 1); err != nil {
			return err
		}
	}

	size := int64(len(line))
	if line[0] == '$' || line[0] == '*' {
		length, err := strconv.ParseInt(string(bytes.TrimSpace(line[1:])), 10, 32)
		switch {
		case err != nil:
			return err
		case length < 0: // a null reply
		case length > maxValueBytes:
			return errReplyTooLarge
		case line[0] == '$':
			size += length + int64(len("\r\n"))
		default:
			c.budget -= length * replyOverhead
		}
	}

	if c.budget -= size; c.budget < 0 {
		return errReplyTooLarge
	}
	c.admitted = int(size)
	return nil
}
