package resp_test

import (
	"bufio"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/redis/resp"
)

func TestCommandReader_FollowsRedisInEdgeCases(t *testing.T) {
	read := func(input string) ([]string, error) {
		cmd, err := resp.CommandReader{In: bufio.NewReader(strings.NewReader(input)), Reserve: func(resp.Size) error { return nil }}.Read()
		return cmd.Args, err
	}

	for input, want := range map[string][]string{"*-1\r\n": nil, "ECHO a\"b c\"\n": {"ECHO", "ab c"}} {
		args, err := read(input)
		require.NoError(t, err, input)
		require.Equal(t, want, args, input)
	}
	for _, input := range []string{"ECHO it's\n", "*01\r\n$4\r\nPING\r\n", "*1\r\n$04\r\nPING\r\n"} {
		_, err := read(input)
		require.ErrorAs(t, err, new(resp.ProtocolError), input)
	}
}

func TestVerbatim_IsBulkStringInRESP2(t *testing.T) {
	require.Equal(t, "$2\r\nab\r\n", string(resp.AppendReply(nil, resp.Verbatim{Format: "txt", Text: "ab"}, false)))
	require.Equal(t, "=6\r\ntxt:ab\r\n", string(resp.AppendReply(nil, resp.Verbatim{Format: "txt", Text: "ab"}, true)))
}

// The parser never allocates more than it has reserved, and gives the same result however its input is split.
func FuzzCommandReader(f *testing.F) {
	for _, seed := range []string{
		redistest.Encode("SET", "a", "b\r\n"), "PING\r\n\r\n", `SET "a\x41\n" 'b\''` + "\n", "*0\r\n", "*1\r\n$99999999999\r\n", "*-1\r\n", "\"\\x\n",
	} {
		f.Add(seed)
	}

	readAll := func(t *testing.T, input io.Reader) (commands [][]string) {
		reserved := 0
		r := resp.CommandReader{In: bufio.NewReaderSize(input, resp.ReadBufferBytes), Reserve: func(size resp.Size) error {
			bytes := size.Total()
			require.GreaterOrEqual(t, bytes, 0)
			reserved += bytes
			if reserved > 1<<20 {
				return resp.ProtocolError("too large")
			}
			return nil
		}}

		for {
			reserved = 0
			cmd, err := r.Read()
			if err != nil {
				_, isMalformed := errors.AsType[resp.ProtocolError](err)
				require.True(t, isMalformed || errors.As(err, new(resp.Failure)) || errors.Is(err, io.EOF), err)
				return commands
			}
			if cmd.Skipped != nil {
				continue
			}

			args := cmd.Args
			require.Equal(t, len(args)*resp.ElementBytes+len(strings.Join(args, "")), reserved)
			if len(args) > 0 {
				commands = append(commands, args)
			}
		}
	}

	f.Fuzz(func(t *testing.T, input string) {
		commands := readAll(t, strings.NewReader(input))
		require.Equal(t, commands, readAll(t, iotest.OneByteReader(strings.NewReader(input))))

		var encoded strings.Builder
		for _, args := range commands {
			encoded.WriteString(redistest.Encode(args...))
		}
		require.Equal(t, commands, readAll(t, strings.NewReader(encoded.String())))
	})
}
