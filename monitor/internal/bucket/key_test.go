package bucket

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestKeyFiles(t *testing.T) {
	padded := func(size int) string { return "ID\nhush" + strings.Repeat("\n", size-7) }
	for content, want := range map[string]key{
		"ID\nhush":                     {"ID", "hush", "us-east-1"},
		" ID \r\n\r\nh/u+s=\r\nauto\n": {"ID", "h/u+s=", "auto"},
		padded(maxKeyFile - 1):         {"ID", "hush", "us-east-1"},
		padded(maxKeyFile):             {"ID", "hush", "us-east-1"},
	} {
		got, err := readKey(writeKey(t, content))
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
	for _, content := range []string{
		"", "hush\n", "ID\nhush\nauto\nmore", "ID=hush\nSECRET=hush", "[default]\nid = ID\nsecret = hush", "ID\nhush\x00",
		"\uFEFFID\nhush", "ID\nhush\n" + strings.Repeat("r", 33), padded(maxKeyFile + 1),
	} {
		err := CheckKeyFile(writeKey(t, content))
		require.ErrorContains(t, err, "the key's id, its secret and optionally a region, each on a line", "%q", content)
		require.NotContains(t, err.Error(), "hush")
	}
	require.ErrorContains(t, CheckKeyFile(""), "-bucket-key-file")
	require.ErrorContains(t, CheckKeyFile(filepath.Join(t.TempDir(), "none")), "no such file")
	require.ErrorContains(t, CheckKeyFile("/dev/zero"), "must be a regular file")
}
