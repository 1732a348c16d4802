package datadir

import (
	"fmt"
	"path/filepath"

	"understudy.example/pkg/protocol"
)

const clockBaseName = "clock.json"

// clockFile is the content of maps/ID/clock.json. It is in the map's directory so that it is deleted or quarantined
// along with the journal.
type clockFile struct {
	fileHeader
	OffsetMS *int64 `json:"offset_ms"`
}

func clockName(id protocol.MapID) string {
	return filepath.Join(mapsName, fmt.Sprint(uint64(id)), clockBaseName)
}

// ClockOffset reads the offset last stored by [Dir.SetClockOffset], or returns nil if there is none.
func (d *Dir) ClockOffset(id protocol.MapID) (*int64, error) {
	var f clockFile
	if err := d.readOptional(clockName(id), &f); err != nil {
		return nil, err
	}
	return f.OffsetMS, nil
}

// SetClockOffset persists a map's expiry clock minus the wall clock, in milliseconds. The map's directory must exist.
// It must not be called concurrently for the same map.
func (d *Dir) SetClockOffset(id protocol.MapID, offset int64) error {
	return d.writeJSON(clockName(id), &clockFile{OffsetMS: &offset})
}
