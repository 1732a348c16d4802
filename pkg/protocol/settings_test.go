package protocol

import (
	"encoding/json"
	"math"
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSettings_DefaultsAreValid(t *testing.T) {
	require.NoError(t, DefaultSettings().Validate())
}

func TestSettings_ListCoversEveryField(t *testing.T) {
	require.Len(t, DefaultSettings().List(), reflect.TypeFor[Settings]().NumField())
}

func TestSettings_RejectsInvalidValues(t *testing.T) {
	for name, c := range map[string]struct {
		change  func(*Settings)
		wantErr string
	}{
		"interval too short":           {func(s *Settings) { s.HeartbeatInterval = Duration(9 * time.Millisecond) }, "at least 10ms"},
		"interval missing":             {func(s *Settings) { s.HeartbeatInterval = 0 }, "at least 10ms"},
		"interval near expiry":         {func(s *Settings) { s.HeartbeatInterval = s.HeartbeatExpiry/2 + 1 }, "at least twice"},
		"interval overflows":           {func(s *Settings) { s.HeartbeatInterval = math.MaxInt64 }, "at least twice"},
		"expiry too long":              {func(s *Settings) { s.HeartbeatExpiry = Duration(time.Hour + 1) }, "at most 1h"},
		"replace-after too long":       {func(s *Settings) { s.ReplaceAfter = Duration(365*24*time.Hour + 1) }, "at most 8760h"},
		"no retry":                     {func(s *Settings) { s.Retries = 0 }, "1 to 100"},
		"too many retries":             {func(s *Settings) { s.Retries = 101 }, "1 to 100"},
		"retries too close":            {func(s *Settings) { s.RetryInterval = Duration(4 * time.Millisecond) }, "5ms"},
		"retries too far apart":        {func(s *Settings) { s.RetryInterval = 11 * s.HeartbeatExpiry }, "ten times"},
		"zero replication factor":      {func(s *Settings) { s.ReplicationFactor = 0 }, "1 to 9"},
		"replication factor too high":  {func(s *Settings) { s.ReplicationFactor = 10 }, "1 to 9"},
		"zero min replicas":            {func(s *Settings) { s.MinReplicas = 0 }, "1 to replication-factor"},
		"min above replication factor": {func(s *Settings) { s.MinReplicas = s.ReplicationFactor + 1 }, "1 to replication-factor (2)"},
		"replace-after too short":      {func(s *Settings) { s.ReplaceAfter = Duration(time.Second - 1) }, "0s for never"},
		"replace-after near expiry": {func(s *Settings) {
			s.HeartbeatExpiry, s.ReplaceAfter = Duration(time.Second), Duration(2*time.Second-2)
		}, "twice the heartbeat-expiry"},
		"empty read routing":     {func(s *Settings) { s.Reads = "" }, "primary or spread"},
		"empty topology":         {func(s *Settings) { s.Topology = "" }, "star or chain"},
		"invalid read routing":   {func(s *Settings) { s.Reads = "standby" }, "primary or spread"},
		"negative replace-after": {func(s *Settings) { s.ReplaceAfter = -1 }, "0s for never"},
		"timeout too short":      {func(s *Settings) { s.RequestTimeout = Duration(99 * time.Millisecond) }, "100ms to 5m"},
		"timeout too long":       {func(s *Settings) { s.RequestTimeout = Duration(5*time.Minute + 1) }, "100ms to 5m"},
	} {
		t.Run(name, func(t *testing.T) {
			s := DefaultSettings()
			c.change(&s)
			require.ErrorContains(t, s.Validate(), c.wantErr)
		})
	}
}

// The cases mirror the documented range of each setting: both bounds are valid, and values beyond them are rejected.
func TestSettings_MatchDocumentedRanges(t *testing.T) {
	const ms = int64(time.Millisecond)
	const hour = int64(time.Hour)
	for name, c := range map[string]struct {
		set          func(s *Settings, v int64)
		lower, upper int64
		step         int64
		low, high    string // expected errors
	}{
		"replication-factor": {func(s *Settings, v int64) { s.ReplicationFactor = int(v) }, 1, 9, 1, "1 to 9", "1 to 9"},
		"min-replicas":       {func(s *Settings, v int64) { s.MinReplicas = int(v) }, 1, 2, 1, "1 to replication-factor (2)", "1 to replication-factor (2)"},
		"request-timeout":    {func(s *Settings, v int64) { s.RequestTimeout = Duration(v) }, 100 * ms, 300_000 * ms, ms, "100ms to 5m", "100ms to 5m"},
		"replace-after":      {func(s *Settings, v int64) { s.ReplaceAfter = Duration(v) }, 1000 * ms, 365 * 24 * hour, ms, "at least 1s", "at most 8760h"},
		"heartbeat-interval": {
			func(s *Settings, v int64) { s.HeartbeatInterval = Duration(v) }, 10 * ms, 150 * ms, ms, "at least 10ms",
			"must be at least twice",
		},
		"heartbeat-expiry": {
			func(s *Settings, v int64) { s.HeartbeatExpiry, s.ReplaceAfter = Duration(v), 0 }, 200 * ms, hour, ms,
			"must be at least twice", "at most 1h",
		},
		"retries":        {func(s *Settings, v int64) { s.Retries = int(v) }, 1, 100, 1, "1 to 100", "1 to 100"},
		"retry-interval": {func(s *Settings, v int64) { s.RetryInterval = Duration(v) }, 5 * ms, 3000 * ms, ms, "5ms to ten times", "5ms to ten times"},
	} {
		t.Run(name, func(t *testing.T) {
			validateWith := func(v int64) error {
				s := DefaultSettings()
				c.set(&s, v)
				return s.Validate()
			}
			require.NoError(t, validateWith(c.lower))
			require.NoError(t, validateWith(c.upper))
			require.ErrorContains(t, validateWith(c.lower-c.step), c.low)
			require.ErrorContains(t, validateWith(c.upper+c.step), c.high)
			require.ErrorContains(t, validateWith(c.upper+c.step), name)
		})
	}
}

func TestDuration_RoundTripsJSON(t *testing.T) {
	b, err := json.Marshal(Duration(300 * time.Millisecond))
	require.NoError(t, err)
	require.Equal(t, `"300ms"`, string(b))
	var d Duration
	require.NoError(t, json.Unmarshal([]byte(`"1m30s"`), &d))
	require.Equal(t, Duration(90*time.Second), d)
	require.ErrorContains(t, json.Unmarshal([]byte(`"300"`), &d), "300ms or 10s")
	require.Error(t, json.Unmarshal([]byte(`300`), &d))
}

func TestSettings_TimeoutsFollowExpiry(t *testing.T) {
	const minimum = 100 * time.Millisecond
	for _, c := range []struct{ expiry, request, probe time.Duration }{
		{30 * time.Millisecond, minimum, minimum},
		{300 * time.Millisecond, 300 * time.Millisecond, minimum},
		{3 * time.Second, 3 * time.Second, time.Second},
		{15 * time.Second, 5 * time.Second, 5 * time.Second},
		{time.Hour, 5 * time.Second, 5 * time.Second},
	} {
		s := Settings{HeartbeatExpiry: Duration(c.expiry)}
		require.Equal(t, c.request, s.RPCTimeout(minimum), c.expiry)
		require.Equal(t, c.probe, s.ProbeTimeout(minimum), c.expiry)
	}
}
