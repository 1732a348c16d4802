package secure

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"

	"understudy.example/pkg/sys/textfile"
)

func TestFiles_MayBeSavedOnWindows(t *testing.T) {
	secret := GenerateSecret() + "\n"
	login := loginFor(t, strings.TrimSpace(secret), "m1:80")
	name := filepath.Join(t.TempDir(), "file")

	for text, read := range map[string]func() error{
		secret:                  func() error { _, err := ReadFile(name); return err },
		string(login.Text()):    func() error { s := loginFile(name); _, err := s.read(); return err },
		login.Password:          func() error { s := passwordFile(name, login.User); _, err := s.read(); return err },
		string(login.Authority): func() error { s := authorityFile(name); _, err := s.read(); return err },
	} {
		for saveAs, want := range map[encoding.Encoding]error{
			unicode.UTF8BOM: nil,
			unicode.UTF16(unicode.LittleEndian, unicode.UseBOM):    nil,
			unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM): textfile.ErrNUL,
		} {
			saved, err := saveAs.NewEncoder().String(strings.ReplaceAll(text, "\n", "\r\n"))
			require.NoError(t, err)
			require.NoError(t, os.WriteFile(name, []byte(saved), 0o600))
			require.ErrorIs(t, read(), want, "%s as %s", text, saveAs)
		}
	}
}
