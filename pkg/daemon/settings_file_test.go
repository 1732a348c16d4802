package daemon

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/envfile"
)

// droppedLines returns the lines that a node ignores, after two that let it start.
func droppedLines(text string) (lines []int) {
	for _, e := range envfile.Usable("UNDERSTUDY_NAME=app1\nUNDERSTUDY_LISTEN=127.0.0.1:8081\n"+text, checkCommonSetting) {
		if e.Name == "" {
			lines = append(lines, e.Line-2)
		}
	}
	return lines
}

func TestSettingCheck_DropsExportsThatWouldStopDaemon(t *testing.T) {
	const public, insecure = "export UNDERSTUDY_LISTEN=192.0.2.1:8081\n", "export UNDERSTUDY_INSECURE=true\n"
	const tiny, valid = "export UNDERSTUDY_MEMORY=64MiB\n", "export UNDERSTUDY_LOG_LEVEL=debug\n"

	for text, want := range map[string][]int{
		valid:                                  nil,
		tiny + valid + public:                  {1, 3},
		public + insecure:                      nil,
		tiny + public + insecure:               {1},
		"UNDERSTUDY_MEMORY=64MiB\n" + valid:    nil,
		"UNDERSTUDY_MEMROY=1GiB\n" + tiny:      {2},
		tiny + "export UNDERSTUDY_MEMORY=1GiB": nil,
	} {
		require.Equal(t, want, droppedLines(text), text)
	}
}

func TestSettingCheck_DropsExportOfFileThatOnlyRootCanRead(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("requires root")
	}
	file := filepath.Join(t.TempDir(), "cert")
	require.NoError(t, os.WriteFile(file, nil, 0o600))

	entry := envfile.Entry{Name: "UNDERSTUDY_TLS_CERT", Value: file, IsCertain: true}
	require.NoError(t, checkCommonSetting.Entry(entry))
	entry.IsExported = true
	require.ErrorIs(t, checkCommonSetting.Entry(entry), os.ErrPermission)
	require.Zero(t, os.Geteuid())
}
