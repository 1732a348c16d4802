package redis

import (
	"bufio"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCommandReader_FollowsRedisInEdgeCases(t *testing.T) {
	read := func(input string) ([]string, error) {
		return commandReader{bufio.NewReader(strings.NewReader(input)), func(int) error { return nil }}.read()
	}

	for input, want := range map[string][]string{"*-1\r\n": nil, "ECHO a\"b c\"\n": {"ECHO", "ab c"}} {
		args, err := read(input)
		require.NoError(t, err, input)
		require.Equal(t, want, args, input)
	}
	for _, input := range []string{"ECHO it's\n", "*01\r\n$4\r\nPING\r\n", "*1\r\n$04\r\nPING\r\n"} {
		_, err := read(input)
		require.ErrorAs(t, err, new(protocolError), input)
	}
}

func TestVerbatim_IsBulkStringInRESP2(t *testing.T) {
	require.Equal(t, "$2\r\nab\r\n", string(appendReply(nil, verbatim{"txt", "ab"}, false)))
	require.Equal(t, "=6\r\ntxt:ab\r\n", string(appendReply(nil, verbatim{"txt", "ab"}, true)))
}
