package main

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// setBackupResult sets the backup contents and exit code produced by fakeClient.
func setBackupResult(t *testing.T, text, code string) {
	t.Setenv("FAKE_TEXT", text)
	t.Setenv("FAKE_CODE", code)
}

func TestDailyBackup_PrunesIncompleteFiles(t *testing.T) {
	fakeClient(t)
	dir := t.TempDir()
	for day := 1; day <= 9; day++ {
		require.NoError(t, tree(dir).write(fmt.Sprintf("daily-1998010%dT000000Z.jsonl", day), "", 0o600))
		for hour, text := range []string{"keys", strings.Repeat("keys", 12-day), ""} {
			require.NoError(t, tree(dir).write(fmt.Sprintf("incomplete-1999010%dT0%d0000Z.jsonl", day, hour), text, 0o600))
		}
	}
	setBackupResult(t, "some", "1")
	require.Error(t, exec.CommandContext(t.Context(), "sh", "backup.sh", dir).Run())
	require.Regexp(t, `^(daily-1998\w+.jsonl\n){9}(incomplete-1999010[14-9]T01\w+.jsonl\n){7}incomplete-2\w+.jsonl\n$`,
		run(t, dir, "ls"))

	setBackupResult(t, "", "0")
	recent := "incomplete-" + time.Now().Add(-167*time.Hour).UTC().Format("20060102T150405Z") + ".jsonl"
	require.NoError(t, tree(dir).write(recent, "", 0o600))
	run(t, "", "sh", "backup.sh", dir)
	require.Regexp(t, `^(daily-\w+.jsonl\n){7}`+recent+`\n(incomplete-2\w+.jsonl\n)?$`, run(t, dir, "ls"))
}

func TestDailyBackup_PrunesCorruptFiles(t *testing.T) {
	fakeClient(t)
	for text, days := range map[string]string{"": "3456789", "damaged": "23456789"} {
		dir := t.TempDir()
		for _, day := range "123456789" {
			require.NoError(t, tree(dir).write("daily-1999010"+string(day)+"T000000Z.jsonl", "damaged", 0o600))
		}
		setBackupResult(t, text, "0")
		run(t, "", "sh", "backup.sh", dir)
		require.Regexp(t, fmt.Sprintf(`^(daily-1999010[%s]\w+.jsonl\n){%d}daily-2\w+.jsonl\n$`, days, len(days)), run(t, dir, "ls"))
	}
}
