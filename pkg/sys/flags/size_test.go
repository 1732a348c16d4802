package flags

import (
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestSizeVar(t *testing.T) {
	parse := func(text string) (n int64, err error) {
		fs := pflag.NewFlagSet("test", pflag.ContinueOnError)
		SizeVar(fs, &n, "memory", "`size` of the memory")
		err = Parse(fs, []string{"-memory", text})
		return n, err
	}
	for text, want := range map[string]int64{
		"0": 0, "1000": 1000, "3KiB": 3 << 10, "256MiB": 256 << 20, "8388607TiB": 8388607 << 40,
		"1_000_000": 1e6, "0x10000": 1 << 16, "010MiB": 10 << 20,
		"3K": 3 << 10, "512M": 512 << 20, "1G": 1 << 30, "8388607T": 8388607 << 40, "512m": 512 << 20, "1g": 1 << 30,
		"256.0MiB": 256 << 20, "1.5GiB": 3 << 29, "4GB": 4 << 30, "4gb": 4 << 30, "4Gi": 4 << 30, "0.1 KiB": 103,
	} {
		n, err := parse(text)
		require.NoError(t, err)
		require.Equal(t, want, n)
	}
	for _, text := range []string{
		"", "MiB", "-1", "1.5", "-1.5G", "1.5.1G", "1e3G", "8388608.0T", "G", "1GM", "8388608T", "8388608TiB", "-0x1", "9223372036854775808",
	} {
		_, err := parse(text)
		require.ErrorContains(t, err, "such as 256MiB")
	}
}

func TestParseSize_AcceptsPrintedSizes(t *testing.T) {
	for _, size := range []int64{1000, 64 << 10, 256 << 20, 1280 << 20, 4 << 30, 1<<40 + 1} {
		exact, err := ParseSize(protocol.FormatFlagSize(size))
		require.NoError(t, err)
		require.Equal(t, size, exact)

		rounded, err := ParseSize(protocol.FormatSize(size))
		require.NoError(t, err)
		require.InEpsilon(t, size, rounded, 0.05)
	}
}
