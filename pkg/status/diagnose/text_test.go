package diagnose

import (
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// unsafeAdvice matches the flags and commands that can lose acknowledged writes.
var unsafeAdvice = regexp.MustCompile(`--(force|discard|confirm-stopped|replace)($|[^\w-])|node admit|backup restore`)

func blockFailover(code protocol.ReasonCode) func(*wire.Cluster) {
	return func(c *wire.Cluster) {
		c.Maps[0].Failover = wire.FailoverStatus{Reason: protocol.Reason{Code: code, Summary: "blocked", UnsafeStep: "Add --force"}}
	}
}

// faults lists changes that, alone or in pairs, cause every finding.
var faults = []func(*wire.Cluster){
	loseStandby,
	func(c *wire.Cluster) { loseStandby(c); c.Nodes[1].HeartbeatAgeMS = 600_000 },
	addWitness,
	loseWitness,
	slowDisk(0),
	slowDisk(1),
	blockFailover(protocol.ReasonStaleRegistry),
	blockFailover(protocol.ReasonPriorityZero),
	func(c *wire.Cluster) { c.Cluster = "" },
	func(c *wire.Cluster) { c.SourceNode = "app1" },
	func(c *wire.Cluster) { c.Settings.Paused = true },
	func(c *wire.Cluster) { c.Settings.MinReplicas = 3 },
	func(c *wire.Cluster) { c.Settings.ReplicationFactor = 3 },
	func(c *wire.Cluster) { c.LastBackup = now.AddDate(-1, 0, 0) },
	func(c *wire.Cluster) {
		c.FeatureLevel = 1
		for i := range c.Monitors {
			c.Monitors[i].Build.FeatureLevel = 2
		}
		for i := range c.Nodes {
			c.Nodes[i].Build.FeatureLevel = 2
		}
	},
	func(c *wire.Cluster) { c.Nodes[0].Build.FeatureLevel, c.Nodes[1].Build.FeatureLevel = 1, 1 },
	func(c *wire.Cluster) { c.Maps = []wire.MapStatus{{Name: "default"}} },
	func(c *wire.Cluster) { c.Maps[0].Name = wire.ProgressMap },
	func(c *wire.Cluster) { c.Maps[0].Hidden = true },
	func(c *wire.Cluster) { c.Maps[0].SplitReason.Code = protocol.ReasonPinned },
	func(c *wire.Cluster) {
		c.Rejected = []wire.NodeEvidence{{Name: "app2", Rejection: protocol.Reason{UnsafeStep: "Run node admit"}}}
	},
	func(c *wire.Cluster) {
		c.Rejected = []wire.NodeEvidence{{Name: "app2", Maps: []protocol.MapReport{{Epoch: 1}}}}
	},
	func(c *wire.Cluster) {
		c.Rejected = []wire.NodeEvidence{{Name: "app2", Rejection: protocol.Reason{Code: protocol.ReasonClone}}}
	},
	func(c *wire.Cluster) {
		c.Monitors = append(c.Monitors, wire.MonitorStatus{Name: "vote", Address: "https://s3.example.org/b", WitnessFault: "x"})
	},
	func(c *wire.Cluster) { c.Monitors[0].Address = "10.0.0.1:1" },
	func(c *wire.Cluster) { c.Monitors[0].Reachable = false },
	func(c *wire.Cluster) { c.BlockedPaths = []wire.BlockedPath{{From: "app2", Address: "10.0.0.1:2"}} },
	func(c *wire.Cluster) { c.Nodes[1].Address = "10.0.0.1:3" },
	func(c *wire.Cluster) { c.Monitors[0].BackupFailed = true },
	func(c *wire.Cluster) {
		for _, state := range []wire.ProxyState{
			wire.ProxyUnresponsive, wire.ProxyFailing, wire.ProxyRestarting, wire.ProxyDisabled, wire.ProxyMissing,
			wire.ProxyUnused, wire.ProxyRejecting,
		} {
			c.Nodes[0].Proxies = append(c.Nodes[0].Proxies, wire.ProxyStatus{Name: string(state), State: state})
			withRelay := wire.ProxyStatus{Name: "c-" + string(state), State: state, Relay: wire.RelayPassword}
			c.Nodes[1].Proxies = append(c.Nodes[1].Proxies, withRelay)
		}
	},
	func(c *wire.Cluster) { c.Monitors[0].HasHook = true },
	func(c *wire.Cluster) { c.Nodes[0].RestartFault = &wire.RestartFault{Kind: wire.RestartPackage} },
	func(c *wire.Cluster) {
		c.Nodes[0].UnusableSettings = &wire.UnusableSettings{File: "/etc/understudy/backup.env", Lines: []int{3, 14}}
	},
	func(c *wire.Cluster) { c.Monitors[0].WitnessFault, c.Monitors[0].DiskFault = "timeout", "EIO" },
	func(c *wire.Cluster) { c.Monitors[0].WitnessFault, c.Monitors[0].WitnessPending = "not listed", true },
	func(c *wire.Cluster) { c.Monitors[0].WitnessFault, c.Monitors[0].LogBehindWitness = "behind", true },
	func(c *wire.Cluster) { c.Monitors[0].WitnessFault, c.Monitors[0].BucketUnsafe = "not atomic", true },
	func(c *wire.Cluster) { c.Monitors[0].StalledMS, c.Nodes[0].Disk.OldestUnsyncedMS = 3000, 3000 },
	func(c *wire.Cluster) { c.Monitors[0].Encryption = &wire.Encryption{Expires: now.Add(time.Hour)} },
	func(c *wire.Cluster) {
		c.Nodes[0].Encryption, c.Nodes[1].Encryption = expiredCertificate, expiredCertificate
	},
	func(c *wire.Cluster) {
		c.Nodes[0].Disk = protocol.Disk{Full: true, Failure: "EIO", Repairing: "segment"}
	},
	func(c *wire.Cluster) { c.Nodes[0].Disk.DirMissing = true },
	func(c *wire.Cluster) { c.Nodes[0].Disk.Rehearsal = noSpace },
	func(c *wire.Cluster) { c.Nodes[1].Disk.Rehearsal = noAccess },
	func(c *wire.Cluster) { c.Nodes[0].PeerStatus = map[string]string{"app2": wire.PeerDown} },
	func(c *wire.Cluster) { c.Nodes[1].State = protocol.StateCorrupt },
	func(c *wire.Cluster) { c.Nodes[1].State = protocol.StateCatchingUp },
	func(c *wire.Cluster) { c.Nodes[1].UnreachableReason = "refused" },
	func(c *wire.Cluster) { c.Nodes[1].Removed = true },
	func(c *wire.Cluster) { c.StaleProxies = silentProxies(1) },
	func(c *wire.Cluster) { c.StaleProxies = silentProxies(maxSilentProxies + 1) },
	func(c *wire.Cluster) { c.Nodes[1].Maintenance = true },
	func(c *wire.Cluster) { c.Nodes[1].NeverPromoted = true },
	func(c *wire.Cluster) { c.Nodes[1].ConnectFailed = true },
	func(c *wire.Cluster) { c.Nodes[1].ClockSkewMS = 60_000 },
	func(c *wire.Cluster) { c.Nodes[1].Monitors = 9 },
	func(c *wire.Cluster) { c.Nodes[1].Memory.Total, c.Nodes[1].Memory.Requested = 1<<28, 1<<31 },
	func(c *wire.Cluster) { c.Nodes[1].Memory.Used, c.Nodes[1].Memory.Maps = 2, 1 },
	func(c *wire.Cluster) { c.Nodes[1].Async, c.Nodes[1].AsyncRejection = true, "too many" },
	func(c *wire.Cluster) {
		c.Nodes[1].Maps = []wire.NodeMapStatus{{Name: "a", Diverged: true, State: protocol.StateSpare}}
	},
	func(c *wire.Cluster) {
		c.Nodes[1].Maps = []wire.NodeMapStatus{{Name: "a", Fault: "timeout", WriteDelayMS: 90, ReplicaLagMS: 60_000}}
	},
	func(c *wire.Cluster) {
		c.Nodes[0].Maps = []wire.NodeMapStatus{{Name: "a", DedupQuota: protocol.DedupQuota{User: "shop", Percent: 100, Keys: true}}}
	},
	func(c *wire.Cluster) {
		c.Nodes[0].Maps = []wire.NodeMapStatus{{Name: "a", DedupQuota: protocol.DedupQuota{User: "shop", Percent: 80}}}
	},
	func(c *wire.Cluster) {
		c.Nodes[0].Maps = []wire.NodeMapStatus{{Map: c.Maps[0].Map, MemoryFull: protocol.MemoryFull{Limit: 1 << 20}}}
	},
	func(c *wire.Cluster) {
		c.Nodes[0].Maps = []wire.NodeMapStatus{{Map: c.Maps[0].Map, MemoryFull: protocol.MemoryFull{Limit: 1, Node: "app2"}}}
	},
}

var expiredCertificate = &wire.Encryption{Expires: now.Add(-time.Hour)}

func TestClone_IsAdmittedOnlyIfOtherIsOutOfSync(t *testing.T) {
	c := healthy()
	c.Rejected = []wire.NodeEvidence{{Name: "app2", Rejection: protocol.Reason{Code: protocol.ReasonClone, NextStep: "Stop the clone"}}}
	nextStep := func() string { return Check(c, now).WithCode(NodeRejected)[0].NextStep }
	require.Equal(t, "Stop the clone", nextStep())

	c.Nodes[1].State = protocol.StateUnreachable
	require.Equal(t, "Stop the clone", nextStep())

	for i := range c.Maps {
		c.Maps[i].InSync = []string{"app1"}
	}
	require.Contains(t, nextStep(), "understudy node admit app2")
}

func TestFindings_AreShortAndNeverAdviseDataLoss(t *testing.T) {
	findings := Check(wire.Cluster{Cluster: "new"}, now)
	for _, first := range faults {
		for _, second := range faults {
			c := healthy()
			c.Maps = c.Maps[:1]
			first(&c)
			second(&c)
			findings = append(findings, Check(c, now)...)
		}
	}

	for _, d := range Codes {
		require.True(t, findings.Has(d.Code), "no fault causes %s", d.Code)
	}

	oneSentence := regexp.MustCompile(`^([^.:;]|[.:]\S)+$`)
	for _, f := range findings {
		if !strings.Contains(f.Summary, "ran twice") { // See TestClone_IsAdmittedOnlyIfOtherIsOutOfSync.
			require.NotRegexp(t, unsafeAdvice, f.String())
		}
		for _, text := range []string{f.Summary, f.Impact, f.NextStep} {
			require.Regexp(t, oneSentence, text, f.Code)
			require.LessOrEqual(t, len(text), 100, text)
		}
	}
}
