package resp

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"strconv"
	"strings"
	"sync"

	"understudy.example/pkg/kv"
)

const (
	// LargeBytes is the length above which an argument or a reply is large.
	LargeBytes = kv.MaxValue
	// maxReserved exceeds every limit, but cannot make a 32-bit sum overflow.
	maxReserved = 1 << 30
)

// These errors report a command that the reader has consumed, so the connection can continue with the next.
var (
	ErrCommandTooLarge error = MemoryLimitf(
		"command is too large: its arguments, at 32 bytes plus their length, may take an eighth of the proxy's --memory, " +
			"up to 256 MiB")
	ErrValueTooLarge error = MemoryLimitf(
		"value is too large: those of one command or MULTI may total an eighth of the proxy's --memory, up to 256 MiB")
	ErrLineTooLong error = Failuref(CodeLimit, "line longer than 16 KiB").Routine()
)

// Size is the memory of commands, in bytes.
type Size struct {
	Large    int // the arguments above [LargeBytes]
	Ordinary int // the others, and [ElementBytes] for each argument
}

// ArgumentSize returns the size of an argument's text.
func ArgumentSize(length int) Size {
	if length > LargeBytes {
		return Size{Large: length}
	}
	return Size{Ordinary: length}
}

// Plus returns the sum of two sizes.
func (s Size) Plus(other Size) Size { return Size{s.Large + other.Large, s.Ordinary + other.Ordinary} }

// Total returns the sum of both parts.
func (s Size) Total() int { return s.Large + s.Ordinary }

// Check returns [ErrCommandTooLarge] or [ErrValueTooLarge] if that part of s exceeds limit.
func (s Size) Check(limit int) error {
	switch {
	case s.Ordinary > limit:
		return ErrCommandTooLarge
	case s.Large > limit:
		return ErrValueTooLarge
	}
	return nil
}

// placeholder replaces a large argument that was skipped. It is large too, so it cannot pass for a key or an option.
var placeholder = sync.OnceValue(func() string { return strings.Repeat("?", LargeBytes+1) })

// ProtocolError reports input after which the next command cannot be found, so the connection must be closed.
type ProtocolError string

// Error implements error.
func (e ProtocolError) Error() string { return "Protocol error: " + string(e) }

// ReadBufferBytes is the size of a connection's read buffer. It limits the length of an inline command.
const ReadBufferBytes = 16 << 10

// CommandReader parses a client's commands.
type CommandReader struct {
	In *bufio.Reader
	// Reserve is called before memory is allocated for the current command. [ErrValueTooLarge] skips the argument,
	// [ErrCommandTooLarge] skips the command, and any other error aborts the read.
	Reserve func(Size) error
}

// Command is a command as it was received.
type Command struct {
	// Args has the name and the arguments. It is empty for an empty line or array, which clients may send.
	Args []string
	// Skipped is set if the command exceeded a limit. With [ErrValueTooLarge], Args has placeholders for some large
	// arguments. With another error, it has only the name.
	Skipped error
}

// Read returns the next command. Malformed input fails with a [ProtocolError]. After an error, the next command cannot
// be found.
func (r CommandReader) Read() (Command, error) {
	line, err := r.readLine()
	isInline := !bytes.HasPrefix(line, []byte("*"))
	switch {
	case isInline && errors.Is(err, ErrLineTooLong):
		return r.skipInline(line)
	case err != nil:
		return Command{}, err
	case isInline:
		args, err := r.splitInline(string(line))
		return Command{Args: args}, err
	}

	count, ok := parseLength(line[1:])
	if !ok {
		if n, isInteger := ParseInteger(string(line[1:])); isInteger && n < 0 { // a null array
			return Command{}, nil
		}
		return Command{}, ProtocolError("invalid multibulk length")
	}
	return r.readArray(count)
}

func (r CommandReader) readArray(count int) (Command, error) {
	switch err := r.Reserve(Size{Ordinary: min(count, maxReserved/ElementBytes) * ElementBytes}); {
	case errors.Is(err, ErrCommandTooLarge):
		name, err := r.readBulk(r.Reserve)
		if err != nil {
			return Command{}, err
		}
		return r.skipArray(name, count-1)
	case err != nil:
		return Command{}, err
	}

	cmd := Command{Args: make([]string, count)}
	for i := range cmd.Args {
		switch arg, err := r.readBulk(r.Reserve); {
		case err == nil:
			cmd.Args[i] = arg
		case errors.Is(err, ErrValueTooLarge):
			cmd.Args[i] = placeholder()
			cmd.Skipped = err
		case errors.Is(err, ErrCommandTooLarge):
			return r.skipArray(cmd.Args[0], count-i-1)
		default:
			return Command{}, err
		}
	}
	return cmd, nil
}

// skipArray discards the remaining arguments of the named command.
func (r CommandReader) skipArray(name string, remaining int) (Command, error) {
	skip := func(Size) error { return ErrCommandTooLarge }
	for range remaining {
		if _, err := r.readBulk(skip); !errors.Is(err, ErrCommandTooLarge) {
			return Command{}, err
		}
	}
	return Command{Args: []string{name}, Skipped: ErrCommandTooLarge}, nil
}

// skipInline discards an inline command whose start has filled the buffer.
func (r CommandReader) skipInline(start []byte) (Command, error) {
	name, _, _ := strings.Cut(string(start), " ")
	if err := r.Reserve(Size{Ordinary: len(start)}); err != nil {
		return Command{}, err
	}

	for {
		switch _, err := r.readLine(); {
		case err == nil:
			return Command{Args: []string{name}, Skipped: ErrLineTooLong}, nil
		case !errors.Is(err, ErrLineTooLong):
			return Command{}, err
		}
	}
}

// readLine returns a line without its terminator, or its start and [ErrLineTooLong]. It is valid until the next read.
func (r CommandReader) readLine() ([]byte, error) {
	line, err := r.In.ReadSlice('\n')
	if errors.Is(err, bufio.ErrBufferFull) {
		return line, ErrLineTooLong
	}
	if err != nil {
		return nil, err
	}
	return bytes.TrimSuffix(line[:len(line)-1], []byte("\r")), nil
}

// parseLength parses the length of an array or string.
func parseLength(text []byte) (_ int, ok bool) {
	n, err := strconv.ParseUint(string(text), 10, 31) // Redis rejects larger numbers as malformed.
	return int(n), err == nil && (text[0] != '0' || len(text) == 1)
}

// readBulk reads an argument. If reserve asks to skip it, readBulk does so and returns that error.
func (r CommandReader) readBulk(reserve func(Size) error) (text string, _ error) {
	line, err := r.readLine()
	if err != nil {
		return "", err
	}
	digits, isBulk := bytes.CutPrefix(line, []byte("$"))
	size, ok := parseLength(digits)
	if !isBulk || !ok {
		return "", ProtocolError("expected '$' and the length of an argument")
	}

	rejection := reserve(ArgumentSize(min(size, maxReserved)))
	switch {
	case rejection == nil:
		text, err = r.readText(size)
	case errors.Is(rejection, ErrValueTooLarge) || errors.Is(rejection, ErrCommandTooLarge):
		_, err = r.In.Discard(size)
	default:
		err = rejection
	}
	if err != nil {
		return "", err
	}

	end, err := r.In.Peek(2)
	if err != nil {
		return "", err
	}
	if string(end) != "\r\n" {
		return "", ProtocolError("an argument is longer than its declared length")
	}
	_, _ = r.In.Discard(len(end))
	return text, rejection
}

func (r CommandReader) readText(size int) (string, error) {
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

		if err := r.Reserve(Size{Ordinary: ElementBytes + len(arg)}); err != nil {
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
