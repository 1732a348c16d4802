package textfile

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDecode_FollowsByteOrderMark(t *testing.T) {
	for _, file := range []string{"ö\r\n", "\ufeffö\r\n", "\xff\xfe\xf6\x00\r\x00\n\x00", "\xfe\xff\x00\xf6\x00\r\x00\n"} {
		text, err := Decode([]byte(file))
		require.NoError(t, err, "%q", file)
		require.Equal(t, "ö\r\n", string(text), "%q", file)
	}
}

func TestDecode_NamesInvalidLine(t *testing.T) {
	for file, want := range map[string]error{
		"a\n\xf6\nb":       ErrNotUTF8,
		"\ufeffa\n\xf6\nb": ErrNotUTF8,
		"a\nb\xc3":         ErrNotUTF8,
		"a\nb\x00\n\x00":   ErrNUL,
	} {
		_, err := Decode([]byte(file))
		require.ErrorIs(t, err, want, "%q", file)
		require.ErrorContains(t, err, "line 2: ", "%q", file)
	}

	text, _ := Decode([]byte("\ufeff# \xf6\na"))
	require.Equal(t, "# \xf6\na", string(text))
}
