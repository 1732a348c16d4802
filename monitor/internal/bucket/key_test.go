package bucket

import (
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/textfile"
)

func TestReadKey_ParsesAndValidatesFile(t *testing.T) {
	token := strings.Repeat("t/+=", 1024)
	padded := func(size int) string { return "ID\nhush" + strings.Repeat("\n", size-7) }
	for content, want := range map[string]key{
		"ID\nhush":                     {"ID", "hush", "us-east-1", ""},
		" ID \r\n\r\nh/u+s=\r\nauto\n": {"ID", "h/u+s=", "auto", ""},
		"\uFEFFID\nhush":               {"ID", "hush", "us-east-1", ""},
		"ID\nhush\n" + token:           {"ID", "hush", "us-east-1", token},
		"ID\nhush\nauto\n" + token:     {"ID", "hush", "auto", token},
		padded(maxKeyFile - 1):         {"ID", "hush", "us-east-1", ""},
		padded(maxKeyFile):             {"ID", "hush", "us-east-1", ""},
	} {
		got, err := readKey(writeKey(t, content))
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
	for _, content := range []string{
		"", "hush\n", "ID\nhush\nauto\nmore", "ID=hush\nSECRET=hush", "[default]\nid = ID\nsecret = hush", "ID\nhush\x01",
		"ID\nhush\neu.west", "ID\nhush\n" + token + "\n" + token, padded(maxKeyFile + 1),
	} {
		err := CheckKeyFile(writeKey(t, content))
		require.ErrorContains(t, err, "the access key ID, the secret, and optionally a region and a session token, one per line", "%q", content)
		require.NotContains(t, err.Error(), "hush")
	}
	require.ErrorIs(t, CheckKeyFile(writeKey(t, "I\x00D\x00")), textfile.ErrNUL)
	require.ErrorContains(t, CheckKeyFile(""), "-bucket-key-file")
	require.ErrorContains(t, CheckKeyFile(filepath.Join(t.TempDir(), "none")), "no such file")
	require.ErrorContains(t, CheckKeyFile("/dev/zero"), "must be a regular file")
}

func TestSessionToken_IsSignedAndRedacted(t *testing.T) {
	run(t, "echoed by the store", func(t *testing.T, f *fixture) {
		token := strings.Repeat("t0/+", 100)
		require.NoError(t, os.WriteFile(f.opts.KeyFile, []byte("ID\nhush\n"+token), 0o600))
		var header http.Header
		f.handler = func(w http.ResponseWriter, r *http.Request) {
			header = r.Header
			reject(w, 400, "Odd", "<Message>bad "+token+"</Message>")
		}
		_, _, err := f.client.Read(t.Context(), plainURL)
		require.ErrorContains(t, err, `"bad (key)"`)
		require.Equal(t, token, header.Get("X-Amz-Security-Token"))
		require.Contains(t, header.Get("Authorization"), "x-amz-security-token")
	})
}
