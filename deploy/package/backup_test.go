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
