package failover

import "time"

// Config holds the monitor's time limits that are not cluster settings.
type Config struct {
	// FastInterval is the pause between probes after a connection was refused or
	// closed.
	FastInterval time.Duration
	// BirthWait is how long to wait for more nodes after the first, before a new map
	// gets its members.
	BirthWait time.Duration
	// DiskStall is how long the primary may be busy with one write to its disk, or with one
	// batch, before a standby with a faster disk is promoted.
	DiskStall time.Duration
	// TakeOver is how long a new primary with a full disk may take to serve before
	// another standby is promoted.
	TakeOver time.Duration
	// ProposeAgain is how long to wait for the outcome of a command before deciding
	// again.
	ProposeAgain time.Duration
	// SleptAfter is the gap between two events or ticks that means that the process was
	// suspended. The monitor then waits for new heartbeats before it judges any node.
	// SleptAfter plus a heartbeat interval must not exceed the expiry, so that a
	// shorter suspension makes no node seem silent.
	SleptAfter time.Duration
	// SwitchoverWithin bounds a planned change of the primary. After it, the monitor
	// gives the change up, and the sealed primary reopens by itself.
	SwitchoverWithin time.Duration
	// SwitchoverAgain is the pause after an automatic switchover has failed. It doubles
	// each time, up to SwitchoverAgainMax.
	SwitchoverAgain, SwitchoverAgainMax time.Duration
	// OverrideGuard is how long the old primary must have been silent before an
	// override is accepted without -primary-is-stopped.
	OverrideGuard time.Duration
	// YieldAgain is the least time between two hand-overs of the leadership to a
	// monitor that hears the primary.
	YieldAgain time.Duration
	// BalanceAfter is how long all maps must have been unchanged before a copy or a
	// primary is moved for the balance.
	BalanceAfter time.Duration
	// StampEvery is how often the leading monitor stamps the registry.
	StampEvery time.Duration
	// Stamp is the random id of the stamps of this monitor. Each start needs another one.
	Stamp string
}

// DefaultConfig returns the limits for which the documented failover times hold.
func DefaultConfig() Config {
	return Config{
		FastInterval: 5 * time.Millisecond,
		BirthWait:    time.Second,
		DiskStall:    2 * time.Second,
		TakeOver:     2 * time.Second,
		ProposeAgain: 500 * time.Millisecond,
		SleptAfter:   200 * time.Millisecond,

		SwitchoverWithin: 3 * time.Second,
		SwitchoverAgain:  time.Second, SwitchoverAgainMax: time.Minute,
		OverrideGuard: time.Minute,
		YieldAgain:    10 * time.Second,
		BalanceAfter:  10 * time.Second,
		StampEvery:    time.Minute,
	}
}
