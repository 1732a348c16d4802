package secure

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/access"
)

func TestLogin_IgnoresIncompletePasswordFile(t *testing.T) {
	file := filepath.Join(t.TempDir(), "password")
	old, _ := access.NewPassword("ann")
	next, _ := access.NewPassword("ann")
	other, _ := access.NewPassword("bob")
	require.NoError(t, os.WriteFile(file, []byte(old+"\n"), 0o600))
	var log strings.Builder
	l, err := NewLogin(Credentials{User: "ann", PasswordFile: file}, nil, zerolog.New(&log))
	require.NoError(t, err)

	bad := []string{next + "A", old + "\n" + next, other}
	for n := range len(next) {
		bad = append(bad, next[:n])
	}
	for _, text := range bad {
		require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
		require.Equal(t, access.Authorization("ann", old), l.Authorization(), text)
		_, err := NewLogin(Credentials{User: "ann", PasswordFile: file}, nil, zerolog.Nop())
		require.ErrorContains(t, err, "one complete password for user ann")
	}
	require.Equal(t, 1, strings.Count(log.String(), "failed to reload file"), "the same error is logged once")

	require.NoError(t, os.WriteFile(file, []byte(next), 0o600))
	require.Equal(t, access.Authorization("ann", next), l.Authorization())
	require.NoError(t, os.Remove(file))
	require.Equal(t, access.Authorization("ann", next), l.Authorization())
	require.NoError(t, syscall.Mkfifo(file, 0o600))
	require.Equal(t, access.Authorization("ann", next), l.Authorization(), "a FIFO does not block the reload")
	require.NotContains(t, log.String(), next[4:12])
}

func TestAuthorityFile_RejectsTruncatedCertificates(t *testing.T) {
	decoded, err := ParseSecret("secret", []byte(GenerateSecret()+"\n"+GenerateSecret()))
	require.NoError(t, err)
	first, bundle := decoded[0].PEM(), slices.Concat(decoded[0].PEM(), decoded[1].PEM())
	for n := range len(bundle) + 1 {
		_, err := authorityFile("ca.pem").parse([][]byte{bundle[:n]})
		complete := n == len(first)-1 || n == len(first) || n >= len(bundle)-1 // with or without the final newline
		require.Equal(t, complete, err == nil, "%d bytes: %v", n, err)
	}
}

func TestNewLogin_RejectsConflictingCredentials(t *testing.T) {
	for wantText, c := range map[string]Credentials{
		"secret and a user":              {User: "ann", SecretFile: "secret"},
		"requires a user name":           {PasswordFile: "password"},
		"a password and a password file": {User: "ann", Password: "ann.x", PasswordFile: "password"},
		"read the password: open":        {User: "ann", PasswordFile: filepath.Join(t.TempDir(), "none")},
	} {
		_, err := NewLogin(c, nil, zerolog.Nop())
		require.ErrorContains(t, err, wantText)
	}
}
