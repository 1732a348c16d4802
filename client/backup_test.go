package main

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/backup"
)

func TestWriteAtomically_KeepsPreviousBackupOnFullDisk(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "backup")
	require.NoError(t, os.WriteFile(file, []byte("earlier"), 0o600))
	err := writeAtomically(file, func(w io.Writer) error {
		_, _ = io.WriteString(w, "half")
		return syscall.ENOSPC
	})
	require.ErrorContains(t, err, "free disk space")
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, "earlier", string(text))
	left, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, left, 1)
	require.ErrorContains(t, writeAtomically(dir, nil), "not a regular file")
}

func TestWriteAtomically_KeepsPreviousBackupIfIncomplete(t *testing.T) {
	file := filepath.Join(t.TempDir(), "backup")
	for _, c := range []struct{ text, in string }{{"first", file}, {"second", file + ".incomplete"}} {
		err := writeAtomically(file, func(w io.Writer) error {
			_, _ = io.WriteString(w, c.text)
			return backup.ErrIncomplete
		})
		require.ErrorContains(t, err, "partial backup written to "+c.in+")")
		for name, want := range map[string]string{file: "first", c.in: c.text} {
			text, err := os.ReadFile(name)
			require.NoError(t, err)
			require.Equal(t, want, string(text))
		}
	}
}

func TestBackupVerify_ListsMissingMaps(t *testing.T) {
	var file []byte
	for _, line := range []string{
		`{"type":"understudy-backup","format":1,"maps":["orders"]}`,
		`{"type":"missing","map":"orders","reason":"no\nprimary"}`,
	} {
		file = append(file, line+"\n"...)
		file = fmt.Appendf(file, `{"type":"sum","sha256":"%x"}`+"\n", sha256.Sum256(file))
	}
	got := run(t, string(file), "backup", "verify", "-")
	require.Equal(t, 1, got.code)
	require.Contains(t, got.stdout, "\nthe backup is missing map orders: no primary\n")
	require.Contains(t, got.stderr, "the backup is incomplete")
}

func TestCheckRestored_FailsClusterRestoreWithMissingMap(t *testing.T) {
	incomplete := backup.Result{Gaps: backup.Gaps{Missing: []backup.Missing{{Map: "orders"}}}}
	require.ErrorIs(t, checkRestored(incomplete, backup.Target{}), backup.ErrIncomplete)
	require.NoError(t, checkRestored(incomplete, backup.Target{Map: "default"}))
	require.NoError(t, checkRestored(backup.Result{}, backup.Target{}))
}

func TestInterruptibleReader_UnblocksOnCancel(t *testing.T) {
	blocked, w := io.Pipe()
	defer w.Close()
	ctx, interrupt := context.WithCancel(t.Context())
	interrupt()
	_, err := io.ReadAll(&interruptibleReader{ctx: ctx, src: blocked})
	require.ErrorContains(t, err, "interrupted")
}

func TestBackup_ValidatesFlags(t *testing.T) {
	for want, args := range map[string][]string{
		"missing file":           {"backup", "save", ""},
		"unknown flag":           {"backup", "save", "f", "--replace"},
		"requires --reason TEXT": {"backup", "restore", "f", "--force"},
		"require --force":        {"backup", "restore", "f", "--confirm-stopped"},
		"--from requires --map":  {"backup", "restore", "f", "--from", "a"},
		"not a valid map name":   {"backup", "restore", "f", "--map", "a/b"},
		"--map is empty":         {"backup", "restore", "f", "--map", "", "--replace"},
	} {
		_, err := parseWords(args, noEnv)
		require.ErrorContains(t, err, want)
	}
}

// deploy/package/backup.sh parses the per-map lines.
func TestBackupVerify_NeedsNoCluster(t *testing.T) {
	const file = "backup/testdata/format1.jsonl"
	want := result{stdout: `the backup is intact, taken at 2026-03-14T15:09:26Z by release 0.1.0
found map default at revision 9, keys: 3, with a lease: 1
found map empty at revision 9, keys: 0
found map orders at revision 9, keys: 1
found settings and users: 1
`}
	require.Equal(t, want, run(t, "", "backup", "verify", file))
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, want, run(t, string(text), "backup", "verify", "-"))
	require.JSONEq(t, `{"created_at":"2026-03-14T15:09:26Z","release":"0.1.0","settings":true,"users":1,"maps":[
		{"name":"default","keys":3,"revision":"9","leased":1},
		{"name":"empty","keys":0,"revision":"9"},
		{"name":"orders","keys":1,"revision":"9"}]}`, run(t, "", "backup", "verify", file, "-o", "json").stdout)

	truncated := run(t, string(text[:len(text)-1]), "backup", "verify", "-")
	require.Equal(t, 1, truncated.code)
	require.Empty(t, truncated.stdout)
	require.Contains(t, truncated.stderr, "standard input: the backup is truncated at line 15")
}

func TestBackupSave_RejectsTerminal(t *testing.T) {
	f := newFakeMonitor(t)
	backUpTo := func(device string) (code int, message string) {
		out, err := os.OpenFile(device, os.O_RDWR|syscall.O_NOCTTY, 0)
		if err != nil {
			t.Skip(err)
		}
		defer out.Close()
		var stderr strings.Builder
		code = Process{
			Args: []string{"--monitor", f.address, "backup", "save", "-"}, Env: func(string) string { return "" },
			Stdout: out, Stderr: &stderr,
		}.Run(t.Context())
		return code, stderr.String()
	}
	code, message := backUpTo("/dev/ptmx")
	require.Equal(t, 2, code)
	require.Contains(t, message, "standard output is a terminal")
	require.Empty(t, f.requests())

	_, message = backUpTo(os.DevNull)
	require.Contains(t, message, "the fake has no GET", "other devices are accepted")
}
