package server

import (
	"encoding/json"
	"os"

	"github.com/rs/zerolog"

	"understudy.example/pkg/api/uiserver"
	"understudy.example/pkg/sys/disk"
)

// waitsFile keeps what the monitor has measured during primary changes for its next start. The figures are only
// displayed, so no fault of the file stops the monitor.
type waitsFile struct {
	path string
	log  zerolog.Logger
}

// load returns the zero value if the file is missing or corrupt.
func (f waitsFile) load() (waits uiserver.Waits) {
	data, err := os.ReadFile(f.path)
	if err != nil || json.Unmarshal(data, &waits) != nil {
		return uiserver.Waits{}
	}
	return waits
}

// save replaces the file atomically, and logs a failure.
func (f waitsFile) save(waits uiserver.Waits) {
	data, _ := json.Marshal(waits) // Strings and integers always encode.
	if err := disk.WriteFile(disk.OS(), "save waits", f.path, data); err != nil {
		f.log.Warn().Err(err).Msg("failed to save the waits of primary changes")
	}
}
