package proxy

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/access"
)

const (
	oldPassword     = "the-old-local-password"
	partialPassword = "the-new-local-pass"
	newPassword     = partialPassword + "word"
	bothPasswords   = oldPassword + "\n" + newPassword + "\n"
)

func newReloader(t *testing.T) *passwordReloader {
	return &passwordReloader{
		file:    filepath.Join(t.TempDir(), "password"),
		read:    Settings.readPasswords,
		users:   access.SharedPassword(oldPassword),
		current: []string{oldPassword},
	}
}

func requireAfterPolls(t *testing.T, r *passwordReloader, polls int, want ...string) {
	t.Helper()
	for range polls {
		r.poll()
	}

	var accepted []string
	for _, password := range []string{"", oldPassword, partialPassword, newPassword} {
		if _, err := r.users.Login(t.Context(), access.Authorization("app", password)); err == nil {
			accepted = append(accepted, password)
		}
	}
	require.Equal(t, want, accepted)
}

func TestPasswordReloader_AppliesStableChanges(t *testing.T) {
	r := newReloader(t)
	require.NoError(t, os.WriteFile(r.file, []byte(newPassword+"\n"), 0o600))
	requireAfterPolls(t, r, 1, oldPassword)

	require.NoError(t, os.WriteFile(r.file, []byte(newPassword+"\r\n\n"+oldPassword+"\n"), 0o600))
	requireAfterPolls(t, r, 2, oldPassword, newPassword)

	// Kubernetes updates a Secret by replacing a link.
	require.NoError(t, os.WriteFile(r.file+".2", []byte(newPassword), 0o400))
	require.NoError(t, os.Remove(r.file))
	require.NoError(t, os.Symlink(r.file+".2", r.file))
	requireAfterPolls(t, r, 2, newPassword)
}

// Secrets often lack a final newline, which must not keep a replaced password valid.
func TestPasswordReloader_NeedsNoFinalNewline(t *testing.T) {
	r := newReloader(t)
	require.NoError(t, os.WriteFile(r.file, []byte(partialPassword), 0o600))
	requireAfterPolls(t, r, 1, oldPassword)

	require.NoError(t, os.WriteFile(r.file, []byte(newPassword), 0o600))
	requireAfterPolls(t, r, 1, oldPassword)
	requireAfterPolls(t, r, 1, newPassword)
}

func TestPasswordReloader_SurvivesBadFile(t *testing.T) {
	write := func(text string) func(string) error {
		return func(file string) error { return os.WriteFile(file, []byte(text), 0o600) }
	}

	for name, damage := range map[string]func(file string) error{
		"missing":        os.Remove,
		"empty":          write(""),
		"blank":          write("\n"),
		"invalid line":   write(newPassword + "\nshort\n"),
		"world-writable": func(file string) error { return os.Chmod(file, 0o666) },
		"pipe": func(file string) error {
			require.NoError(t, os.Remove(file))
			return syscall.Mkfifo(file, 0o600)
		},
	} {
		t.Run(name, func(t *testing.T) {
			var log strings.Builder
			r := newReloader(t)
			r.log = zerolog.New(&log)
			require.NoError(t, write(bothPasswords)(r.file))
			require.NoError(t, damage(r.file))

			requireAfterPolls(t, r, 3, oldPassword)
			require.Equal(t, 1, strings.Count(log.String(), "failed to reload"))
			require.NotContains(t, log.String(), partialPassword)

			require.NoError(t, os.RemoveAll(r.file))
			require.NoError(t, write(bothPasswords)(r.file))
			requireAfterPolls(t, r, 2, oldPassword, newPassword)
		})
	}
}

func TestListen_AcceptsPasswordsUpToFileLimit(t *testing.T) {
	s := Settings{Listen: []string{anyPort}, PasswordFile: filepath.Join(t.TempDir(), "password")}
	for size := maxPasswordFileBytes - 1; size <= maxPasswordFileBytes+1; size++ {
		text := bothPasswords + strings.Repeat("\n", size-len(bothPasswords))
		require.NoError(t, os.WriteFile(s.PasswordFile, []byte(text), 0o600))

		if size <= maxPasswordFileBytes {
			require.Equal(t, []string{oldPassword, newPassword}, mustListen(t, s).Clients[0].Passwords)
		} else {
			_, err := Listen(t.Context(), s, nil)
			require.ErrorContains(t, err, "is larger than")
		}
	}
}
