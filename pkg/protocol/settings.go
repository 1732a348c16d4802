package protocol

import (
	"fmt"
	"strconv"
	"time"
)

// MinHeartbeatInterval is the minimum interval between a node's heartbeats.
const MinHeartbeatInterval = 10 * time.Millisecond

// Upper bounds on settings. Without them, adding durations could overflow and an unresponsive node would never be
// detected.
const (
	maxExpiry       = time.Hour
	maxReplaceAfter = 365 * 24 * time.Hour
)

// Values of [Settings.Reads], which selects the replicas that serve reads routed through a monitor.
const (
	ReadsPrimary = "primary" // primary only
	ReadsSpread  = "spread"  // round-robin over the in-sync set
)

// Values of [Settings.Topology].
const (
	// Star streams records from the primary to every standby.
	Star = "star"
	// Chain streams records from the primary to the first in-sync standby only, and each in-sync standby forwards them
	// to the next.
	Chain = "chain"
)

// Settings holds the cluster settings. The first monitor initializes them from its flags; after that the registry is
// authoritative and the flags are ignored. [Settings.List] describes each setting, and [Settings.Validate] defines its
// valid range.
type Settings struct {
	HeartbeatInterval Duration `json:"heartbeat_interval"`
	HeartbeatExpiry   Duration `json:"heartbeat_expiry"`
	Retries           int      `json:"retries"`
	RetryInterval     Duration `json:"retry_interval"`
	ReplicationFactor int      `json:"replication_factor"`
	MinReplicas       int      `json:"min_replicas"`
	RequestTimeout    Duration `json:"request_timeout"`
	// Reads selects the replicas that serve linearizable reads routed through a monitor: ReadsPrimary or ReadsSpread.
	Reads string `json:"reads"`
	// ReplaceAfter is how long a member may be unresponsive before a spare replaces it. Zero disables replacement.
	ReplaceAfter Duration `json:"replace_after"`
	Paused       bool     `json:"paused,omitempty"` // disables automatic failover
	// Topology selects how records reach the standbys: Star or Chain.
	Topology string `json:"topology"`
	// OffersDisabled makes primaries decline all offers, so that every Redis command runs in a proxy.
	OffersDisabled bool `json:"offers_disabled,omitzero"`
}

// DefaultSettings returns the default settings, which the documented failover times assume.
func DefaultSettings() Settings {
	return Settings{
		HeartbeatInterval: Duration(100 * time.Millisecond),
		HeartbeatExpiry:   Duration(300 * time.Millisecond),
		Retries:           3,
		RetryInterval:     Duration(50 * time.Millisecond),
		ReplicationFactor: 2,
		MinReplicas:       1,
		RequestTimeout:    Duration(10 * time.Second),
		Reads:             ReadsPrimary,
		ReplaceAfter:      Duration(30 * time.Second),
		Topology:          Star,
	}
}

// Validate checks each setting and the constraints between settings.
func (s Settings) Validate() error {
	switch {
	case s.HeartbeatInterval < Duration(MinHeartbeatInterval):
		return fmt.Errorf("heartbeat-interval %s is too short: at least %s", s.HeartbeatInterval, MinHeartbeatInterval)
	case s.HeartbeatInterval > s.HeartbeatExpiry/2:
		return fmt.Errorf("heartbeat-expiry %s must be at least twice the heartbeat-interval %s, or one late heartbeat raises a suspicion",
			s.HeartbeatExpiry, s.HeartbeatInterval)
	case s.HeartbeatExpiry > Duration(maxExpiry):
		return fmt.Errorf("heartbeat-expiry %s is too long: at most 1h", s.HeartbeatExpiry)
	case s.Retries < 1 || s.Retries > 100:
		return fmt.Errorf("retries %d is out of range: 1 to 100", s.Retries)
	case s.RetryInterval < Duration(5*time.Millisecond) || s.RetryInterval/10 > s.HeartbeatExpiry:
		return fmt.Errorf("retry-interval %s is out of range: 5ms to ten times the heartbeat-expiry", s.RetryInterval)
	case s.ReplicationFactor < 1 || s.ReplicationFactor > 9:
		return fmt.Errorf("replication-factor %d is out of range: 1 to 9", s.ReplicationFactor)
	case s.MinReplicas < 1 || s.MinReplicas > s.ReplicationFactor:
		return fmt.Errorf("min-replicas %d is out of range: 1 to replication-factor (%d)",
			s.MinReplicas, s.ReplicationFactor)
	case s.RequestTimeout < Duration(100*time.Millisecond) || s.RequestTimeout > Duration(5*time.Minute):
		return fmt.Errorf("request-timeout %s is out of range: 100ms to 5m", s.RequestTimeout)
	case s.ReplaceAfter < 0,
		s.ReplaceAfter > 0 && (s.ReplaceAfter < Duration(time.Second) || s.ReplaceAfter/2 < s.HeartbeatExpiry):
		return fmt.Errorf("replace-after %s is too short: at least 1s and twice the heartbeat-expiry (%s), or 0s for never",
			s.ReplaceAfter, s.HeartbeatExpiry)
	case s.ReplaceAfter > Duration(maxReplaceAfter):
		return fmt.Errorf("replace-after %s is too long: at most 8760h, or 0s for never", s.ReplaceAfter)
	case s.Reads != ReadsPrimary && s.Reads != ReadsSpread:
		return fmt.Errorf("reads %q is invalid: use %s or %s", s.Reads, ReadsPrimary, ReadsSpread)
	case s.Topology != Star && s.Topology != Chain:
		return fmt.Errorf("topology %q is invalid: use %s or %s", s.Topology, Star, Chain)
	}
	return nil
}

// maxRPCTimeout caps the timeouts derived from the heartbeat expiry. It equals the TLS handshake timeout.
const maxRPCTimeout = 5 * time.Second

// RPCTimeout returns the timeout for requests between a monitor and a node: the heartbeat expiry, capped at 5s but
// no less than minimum. Operators raise the expiry on slow networks, so deriving the timeout from it lets one setting
// cover all such requests. A request on a new TLS connection takes four round trips.
func (s Settings) RPCTimeout(minimum time.Duration) time.Duration {
	return max(minimum, min(time.Duration(s.HeartbeatExpiry), maxRPCTimeout))
}

// ProbeTimeout is like [Settings.RPCTimeout], but uses a third of the expiry. It applies to requests whose timeout
// adds to the failover time.
func (s Settings) ProbeTimeout(minimum time.Duration) time.Duration {
	return max(minimum, min(time.Duration(s.HeartbeatExpiry)/3, maxRPCTimeout))
}

// Setting is a single setting formatted for display.
type Setting struct {
	Name        string `json:"name"` // monitor flag name; with underscores, the JSON key in Settings
	Value       string `json:"value"`
	Description string `json:"description"`
}

// List returns every setting with its value and description.
func (s Settings) List() []Setting {
	return []Setting{
		{"replication-factor", strconv.Itoa(s.ReplicationFactor), "replicas per map"},
		{"min-replicas", strconv.Itoa(s.MinReplicas), "in-sync replicas required to accept writes"},
		{"request-timeout", s.RequestTimeout.String(), "how long a request waits for a primary"},
		{"replace-after", s.ReplaceAfter.String(), "how long a member may be down before a spare replaces it, 0s for never"},
		{"reads", s.Reads, "which replicas serve reads: primary, or spread over all in-sync replicas"},
		{"topology", s.Topology, "how records reach the standbys: star or chain"},
		{"heartbeat-interval", s.HeartbeatInterval.String(), "interval between a node's heartbeats"},
		{"heartbeat-expiry", s.HeartbeatExpiry.String(), "time without a heartbeat before a node is suspected"},
		{"retries", strconv.Itoa(s.Retries), "failed probes before a suspected node is declared down"},
		{"retry-interval", s.RetryInterval.String(), "interval between probes"},
		{
			"offers-disabled", strconv.FormatBool(s.OffersDisabled),
			"whether Redis commands run only in proxies, never in the primary",
		},
		{"paused", strconv.FormatBool(s.Paused), "whether automatic failover is paused"},
	}
}

// Differences returns the settings that differ between s and other, as triples of name, value in s and value in other.
func (s Settings) Differences(other Settings) (out [][3]string) {
	theirs := other.List()
	for i, ours := range s.List() {
		if ours != theirs[i] {
			out = append(out, [3]string{ours.Name, ours.Value, theirs[i].Value})
		}
	}
	return out
}

// Duration is a [time.Duration] that is encoded in JSON as a string such as "300ms".
type Duration time.Duration

// String formats d like [time.Duration.String].
func (d Duration) String() string { return time.Duration(d).String() }

// MarshalText implements [encoding.TextMarshaler].
func (d Duration) MarshalText() ([]byte, error) { return []byte(d.String()), nil }

// UnmarshalText implements [encoding.TextUnmarshaler].
func (d *Duration) UnmarshalText(b []byte) error {
	v, err := time.ParseDuration(string(b))
	if err != nil {
		return fmt.Errorf("duration %q is not of the form 300ms or 10s", b)
	}
	*d = Duration(v)
	return nil
}
