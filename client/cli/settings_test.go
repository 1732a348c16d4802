package cli

import (
	"os"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/envfile"
)

func TestCheckSetting_AcceptsDocumentedVariables(t *testing.T) {
	template, err := os.ReadFile("../../deploy/package/backup.env")
	require.NoError(t, err)
	text := regexp.MustCompile(`(?m)^#(\w+=)`).ReplaceAllString(string(template), "export $1")
	entries := envfile.Usable(text, envfile.Check{Entry: CheckSetting})
	require.NotEmpty(t, entries)
	for _, e := range entries {
		require.NoError(t, e.Fault, "line %d", e.Line)
	}

	require.Error(t, CheckSetting(envfile.Entry{Name: "UNDERSTUDY_BACKUP_KEYFILE", Value: "/key"}))
	require.Error(t, CheckSetting(envfile.Entry{Name: "UNDERSTUDY_BACKUP_KEEP", Value: "ten"}))
}
