package server

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/store"
)

// A node would retry an invalid address forever.
func TestValidate_ChecksAddresses(t *testing.T) {
	o := DefaultOptions()
	o.Name, o.Data = "app1", t.TempDir()
	require.NoError(t, o.Validate())
	o.Advertise, o.Monitors = "host1:8081", []string{"m1:8080", "m2:8080"}
	require.NoError(t, o.Validate())
	o.Monitors = []string{"m1:8080", "m2"}
	require.ErrorContains(t, o.Validate(), `--monitors: "m2" is not of the form host:port`)
	o.Advertise, o.Monitors = "host1", []string{"m1:8080"}
	require.ErrorContains(t, o.Validate(), `--advertise: "host1" is not of the form host:port`)
}

// A profile too large for the journal must be rejected before a map is bootstrapped.
func TestValidate_RejectsOversizedProfile(t *testing.T) {
	o := DefaultOptions()
	o.Name, o.Data = "app1", t.TempDir()
	o.Profile = []byte("{}" + strings.Repeat(" ", store.MaxProfile-2))
	require.NoError(t, o.Validate())
	o.Profile = append(o.Profile, ' ')
	require.ErrorContains(t, o.Validate(), "profile too large: 8388609 bytes, limit 8388608")
}

// Each option accepts values at its limits, and the error for other values states the limits.
func TestValidate_EnforcesLimits(t *testing.T) {
	name, host := strings.Repeat("n", 63), strings.Repeat("h", 253)
	for _, c := range []struct {
		change  func(*Options)
		wantErr string // empty if the options are valid
	}{
		{func(o *Options) { o.Name = name }, ""},
		{func(o *Options) { o.Name = name + "n" }, "is not a valid node name: use 1 to 63 letters"},
		{func(o *Options) { o.Advertise = host + ":65535" }, ""},
		{func(o *Options) { o.Advertise = host + "h:1" }, "with a host of up to 253 letters"},
		{func(o *Options) { o.Monitors = []string{host + ":1"} }, ""},
		{func(o *Options) { o.Monitors = []string{host + "h:1"} }, "with a host of up to 253 letters"},
		{func(o *Options) { o.Priority = 0 }, ""},
		{func(o *Options) { o.Priority = 100 }, ""},
		{func(o *Options) { o.Priority = -1 }, "0 (never promoted) to 100"},
		{func(o *Options) { o.Priority = 101 }, "0 (never promoted) to 100"},
		{func(o *Options) { o.HandOff = 0 }, ""},
		{func(o *Options) { o.HandOff = time.Minute }, ""},
		{func(o *Options) { o.HandOff = time.Minute + 1 }, "0s (stop immediately) to 1m"},
		{func(o *Options) { o.HandOff = -1 }, "0s (stop immediately) to 1m"},
		{func(o *Options) { o.SnapshotBytes = 64 << 10 }, ""},
		{func(o *Options) { o.ScrubInterval = -time.Hour }, "scrub-interval -1h0m0s is too short: must be at least 1s, or 0s to disable scrubbing"},
		{func(o *Options) { o.SnapshotBytes = 64<<10 - 1 }, "snapshot-bytes 65535 is too small: must be at least 65536"},
		{func(o *Options) { o.SnapshotBytes = math.MaxInt64 }, ""},
		{func(o *Options) { o.HistoryBytes = 0 }, ""},
		{func(o *Options) { o.HistoryBytes = -1 }, "history-bytes -1 is negative"},
		{func(o *Options) { o.MaxBytes = math.MaxInt64 }, ""},
		{func(o *Options) { o.MaxBytes = -1 }, "max-bytes -1 is negative: 0 means no limit"},
	} {
		o := DefaultOptions()
		o.Name, o.Data = "app1", t.TempDir()
		c.change(&o)
		if c.wantErr == "" {
			require.NoError(t, o.Validate())
		} else {
			require.ErrorContains(t, o.Validate(), c.wantErr)
		}
	}
}
