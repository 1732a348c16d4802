package resp

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
)

// MaxCommandBytes limits a command, and the queued commands and watched keys of a transaction. Each argument counts
// [ElementBytes] more than its length.
const MaxCommandBytes = kv.MaxTxn

// ErrCommandTooLarge reports a command above [MaxCommandBytes].
var ErrCommandTooLarge = Failuref(CodeLimit, "command larger than 8 MiB")

// ProtocolError reports input after which the next command cannot be found, so the connection must be closed.
type ProtocolError string

// Error implements error.
func (e ProtocolError) Error() string { return "Protocol error: " + string(e) }

// ReadBufferBytes is the size of a connection's read buffer. It limits the length of an inline command, and how many
// commands of a pipeline are executed together.
const ReadBufferBytes = 16 << 10

// CommandReader parses a client's commands.
type CommandReader struct {
	In *bufio.Reader
	// Reserve is called before memory is allocated for the current command. An error aborts the read.
	Reserve func(bytes int) error
}

// Read returns the name and arguments of the next command. It returns none for an empty line or array, which clients may
// send. Malformed input fails with a [ProtocolError], and input beyond a limit with a [Failure].
func (r CommandReader) Read() ([]string, error) {
	line, err := r.readLine()
	if err != nil {
		return nil, err
	}
	if !bytes.HasPrefix(line, []byte("*")) {
		return r.splitInline(string(line))
	}

	count, ok := parseLength(line[1:])
	if !ok {
		if n, isInteger := ParseInteger(string(line[1:])); isInteger && n < 0 { // a null array
			return nil, nil
		}
		return nil, ProtocolError("invalid multibulk length")
	}
	if err := r.Reserve(count * ElementBytes); err != nil {
		return nil, err
	}

	args := make([]string, count)
	for i := range args {
		args[i], err = r.readBulk()
		if err != nil {
			return nil, err
		}
	}
	return args, nil
}

// readLine returns a line without its terminator. It is valid until the next read.
func (r CommandReader) readLine() ([]byte, error) {
	line, err := r.In.ReadSlice('\n')
	if errors.Is(err, bufio.ErrBufferFull) {
		return nil, Failuref(CodeLimit, "line longer than 16 KiB").Routine()
	}
	if err != nil {
		return nil, err
	}
	return bytes.TrimSuffix(line[:len(line)-1], []byte("\r")), nil
}

// parseLength parses the length of an array or string. It limits the result, so that sums and products cannot overflow
// even a 32-bit int.
func parseLength(text []byte) (_ int, ok bool) {
	n, err := strconv.ParseUint(string(text), 10, 31) // Redis rejects larger numbers as malformed.
	return int(min(n, 2*MaxCommandBytes)), err == nil && (text[0] != '0' || len(text) == 1)
}

func (r CommandReader) readBulk() (string, error) {
	line, err := r.readLine()
	if err != nil {
		return "", err
	}
	digits, isBulk := bytes.CutPrefix(line, []byte("$"))
	size, ok := parseLength(digits)
	if !isBulk || !ok {
		return "", ProtocolError("expected '$' and the length of an argument")
	}
	if err := r.Reserve(size); err != nil {
		return "", err
	}

	var text strings.Builder
	text.Grow(size)
	for text.Len() < size {
		chunk, err := r.In.Peek(min(size-text.Len(), r.In.Size()))
		if err != nil {
			return "", err
		}
		text.Write(chunk)
		_, _ = r.In.Discard(len(chunk)) // These bytes are buffered.
	}

	end, err := r.In.Peek(2)
	if err != nil {
		return "", err
	}
	if string(end) != "\r\n" {
		return "", ProtocolError("an argument is longer than its declared length")
	}
	_, _ = r.In.Discard(len(end))
	return text.String(), nil
}

// splitInline splits a command as typed into telnet or piped to redis-cli. Arguments may be quoted.
func (r CommandReader) splitInline(line string) (args []string, err error) {
	const spaces = " \t\r"
	for line = strings.TrimLeft(line, spaces); line != ""; line = strings.TrimLeft(line, spaces) {
		end := strings.IndexAny(line, spaces+`"'`)
		if end < 0 {
			end = len(line)
		}
		arg := line[:end]
		line = line[end:]

		// As in Redis, a quote may open anywhere, but must close at the end of the argument.
		if line != "" && (line[0] == '"' || line[0] == '\'') {
			var quoted string
			quoted, line, err = cutQuoted(line)
			if err != nil || (line != "" && !strings.Contains(spaces, line[:1])) {
				return nil, ProtocolError("unbalanced quotes in request")
			}
			arg += quoted
		}

		if err := r.Reserve(ElementBytes + len(arg)); err != nil {
			return nil, err
		}
		args = append(args, arg)
	}
	return args, nil
}

// cutQuoted returns the quoted argument at the start of text, and what follows it. Double quotes allow C's escapes, and
// single quotes only \'.
func cutQuoted(text string) (arg, rest string, err error) {
	quote := text[0]
	var unquoted []byte
	for i := 1; i < len(text); i++ {
		c := text[i]
		switch {
		case c == quote:
			return string(unquoted), text[i+1:], nil
		case quote == '\'' && strings.HasPrefix(text[i:], `\'`):
			c = '\''
			i++
		case quote == '"' && c == '\\' && i+1 < len(text):
			var length int
			c, length = unescape(text[i+1:])
			i += length
		}
		unquoted = append(unquoted, c)
	}
	return "", "", io.ErrUnexpectedEOF
}

// unescape decodes the escape sequence that follows a backslash, and returns its length.
func unescape(text string) (c byte, length int) {
	if len(text) >= len("x00") && text[0] == 'x' {
		if n, err := strconv.ParseUint(text[1:3], 16, 8); err == nil {
			return byte(n), len("x00")
		}
	}
	if i := strings.IndexByte("nrtba", text[0]); i >= 0 {
		return "\n\r\t\b\a"[i], 1
	}
	return text[0], 1
}
