package main

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAFullDiskLeavesTheEarlierBackup(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "backup")
	require.NoError(t, os.WriteFile(file, []byte("earlier"), 0o600))
	err := writeAtomically(file, func(w io.Writer) error {
		_, _ = io.WriteString(w, "half")
		return syscall.ENOSPC
	})
	require.ErrorContains(t, err, "make room")
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, "earlier", string(text))
	left, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, left, 1)
	require.ErrorContains(t, writeAtomically(dir, nil), "not a regular file")
}

func TestARestoreFromASilentPipeCanBeInterrupted(t *testing.T) {
	silent, w := io.Pipe()
	defer w.Close()
	ctx, interrupt := context.WithCancel(t.Context())
	interrupt()
	_, err := io.ReadAll(&interruptibleReader{ctx: ctx, from: silent})
	require.ErrorContains(t, err, "interrupted")
}

func TestFlagsOfBackups(t *testing.T) {
	for want, args := range map[string][]string{
		"the file is missing": {"-backup", ""},
		"belongs to -restore": {"-backup", "f", "-replace"},
		"-from needs -map":    {"-restore", "f", "-from", "a"},
		"no name for a map":   {"-restore", "f", "-map", "a/b"},
		"-map is empty":       {"-restore", "f", "-map", "", "-replace"},
	} {
		_, err := parseArgs(args, func(string) string { return "" }, io.Discard)
		require.ErrorContains(t, err, want)
	}
}
