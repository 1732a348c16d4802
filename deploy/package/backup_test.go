package main

import (
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestBackupUnit_PassesSettingsToCLI(t *testing.T) {
	bin := t.TempDir()
	require.NoError(t, tree(bin).write("understudy", "#!/bin/sh\necho \"$*\"\n", 0o700))
	text := strings.NewReplacer("\\\n", " ", "$$", "$").Replace(unit("backup.service"))
	command := regexp.MustCompile(`\nExecStart=(.*)`).FindStringSubmatch(text)[1]
	documented := strings.Join(regexp.MustCompile(`UNDERSTUDY_\w+=.*`).FindAllString(source("backup.env"), -1), " ")

	const defaults = "/var/lib/understudy/backups --keep 7 --monitor "
	for settings, want := range map[string]string{
		"":                                defaults + "127.0.0.1:8080",
		documented:                        defaults + "127.0.0.1:8080",
		"UNDERSTUDY_LISTEN=:9":            defaults + "127.0.0.1:9",
		"UNDERSTUDY_LISTEN=0.0.0.0:9":     defaults + "127.0.0.1:9",
		"UNDERSTUDY_LISTEN=[::]:9":        defaults + "127.0.0.1:9",
		"UNDERSTUDY_LISTEN=[fd00::3]:9":   defaults + "[fd00::3]:9",
		"UNDERSTUDY_BACKUP_KEEP=30":       "/var/lib/understudy/backups --keep 30 --monitor 127.0.0.1:8080",
		"UNDERSTUDY_BACKUP_DEST=s3://a/b": "s3://a/b --keep 7 --monitor 127.0.0.1:8080",
	} {
		cmd := exec.CommandContext(t.Context(), "sh", "-c", command)
		cmd.Env = append(strings.Fields(settings), "PATH="+bin)
		out, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s", out)
		require.Equal(t, "backup save "+want+"\n", string(out), settings)
	}
}

func TestBackupUnit_AcceptsPublicKeyOnlyForS3(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, tree(dir).write("private", "# public key: age1a\nAGE-SECRET-KEY-1A\nage1b\n", 0o600))
	require.NoError(t, tree(dir).write("public", "# a comment\n\nage1a\n", 0o600))
	text := strings.NewReplacer("\\\n", " ", "$$", "$").Replace(unit("backup.service"))
	command := regexp.MustCompile(`\nExecStartPre=(/bin/sh .*)`).FindStringSubmatch(text)[1]

	for settings, isAccepted := range map[string]bool{
		"":                                   true,
		"UNDERSTUDY_BACKUP_KEY_FILE=private": true,
		"UNDERSTUDY_BACKUP_KEY_FILE=missing": true, // The CLI reports it.
		"UNDERSTUDY_BACKUP_KEY_FILE=public UNDERSTUDY_BACKUP_KEEP=0":        false,
		"UNDERSTUDY_BACKUP_KEY_FILE=public UNDERSTUDY_BACKUP_DEST=s3://a/b": true,
	} {
		cmd := exec.CommandContext(t.Context(), "sh", "-c", command)
		cmd.Dir, cmd.Env = dir, append(strings.Fields(settings), "PATH=/usr/bin:/bin")
		out, err := cmd.CombinedOutput()
		require.Equal(t, isAccepted, err == nil, settings)
		require.Equal(t, isAccepted, len(out) == 0, "%s", out)
	}
}
