package diagnose

import "slices"

// Code identifies a kind of finding. A released code is never renamed or reused.
type Code string

// Codes reported by [Check].
const (
	ClusterUnknown        Code = "CLUSTER_UNKNOWN"
	RegistryLost          Code = "REGISTRY_LOST"
	NoNodes               Code = "NO_NODES"
	RestoreIncomplete     Code = "RESTORE_INCOMPLETE"
	CertsAllExpired       Code = "CERTS_ALL_EXPIRED"
	PrimaryDiskUnwritable Code = "PRIMARY_DISK_UNWRITABLE"
	MapUnavailable        Code = "MAP_UNAVAILABLE"
	MapBelowMinReplicas   Code = "MAP_BELOW_MIN_REPLICAS"
	MemoryFull            Code = "MEMORY_FULL"
	MonitorsUnreachable   Code = "MONITORS_UNREACHABLE"
	MonitorPartitioned    Code = "MONITOR_PARTITIONED"
	RegistryStale         Code = "REGISTRY_STALE"
	FailoverPaused        Code = "FAILOVER_PAUSED"
	JournalRepairing      Code = "JOURNAL_REPAIRING"
	FailoverUnavailable   Code = "FAILOVER_UNAVAILABLE"
	MachineCritical       Code = "MACHINE_CRITICAL"
	ConnectionsBlocked    Code = "CONNECTIONS_BLOCKED"
	WitnessUnusable       Code = "WITNESS_UNUSABLE"
	MonitorNotInSync      Code = "MONITOR_NOT_IN_SYNC"
	CertExpired           Code = "CERT_EXPIRED"
	ProxyDown             Code = "PROXY_DOWN"
	NodeDataMissing       Code = "NODE_DATA_MISSING"
	NodeDown              Code = "NODE_DOWN"
	NodePortBlocked       Code = "NODE_PORT_BLOCKED"
	JournalCorrupt        Code = "JOURNAL_CORRUPT"
	ReplicaDiverged       Code = "REPLICA_DIVERGED"
	DataDirMissing        Code = "DATA_DIR_MISSING"
	DiskFailed            Code = "DISK_FAILED"
	DiskFull              Code = "DISK_FULL"
	NodeRejected          Code = "NODE_REJECTED"
	NodeRemoved           Code = "NODE_REMOVED"
	NodeMaintenance       Code = "NODE_MAINTENANCE"
	PriorityZero          Code = "PRIORITY_ZERO"
	MonitorLinkSlow       Code = "MONITOR_LINK_SLOW"
	MonitorDown           Code = "MONITOR_DOWN"
	DiskSlow              Code = "DISK_SLOW"
	ReplicationFailing    Code = "REPLICATION_FAILING"
	NodeNotReady          Code = "NODE_NOT_READY"
	MapDegraded           Code = "MAP_DEGRADED"
	MapHidden             Code = "MAP_HIDDEN"
	StandbySlow           Code = "STANDBY_SLOW"
	MemoryNearLimit       Code = "MEMORY_NEAR_LIMIT"
	MemoryLimitLowered    Code = "MEMORY_LIMIT_LOWERED"
	DedupQuotaNearLimit   Code = "DEDUP_QUOTA_NEAR_LIMIT"
	AsyncStandbyRejected  Code = "ASYNC_STANDBY_REJECTED"
	AsyncStandbyLagging   Code = "ASYNC_STANDBY_LAGGING"
	StrayReplica          Code = "STRAY_REPLICA"
	PartialPartition      Code = "PARTIAL_PARTITION"
	CertExpiring          Code = "CERT_EXPIRING"
	ClockSkew             Code = "CLOCK_SKEW"
	RestartWouldFail      Code = "RESTART_WOULD_FAIL"
	SettingUnusable       Code = "SETTING_UNUSABLE"
	BackupFailed          Code = "BACKUP_FAILED"
	BackupOverdue         Code = "BACKUP_OVERDUE"
	MonitorHookMissing    Code = "MONITOR_HOOK_MISSING"
	MonitorColocated      Code = "MONITOR_COLOCATED"
	MonitorListMismatch   Code = "MONITOR_LIST_MISMATCH"
	WitnessRedundant      Code = "WITNESS_REDUNDANT"
	ProxySilent           Code = "PROXY_SILENT"
	VersionSkew           Code = "VERSION_SKEW"
	PairSplit             Code = "PAIR_SPLIT"
	UpgradePending        Code = "UPGRADE_PENDING"
)

// Codes reported only by the health command, about its own requests.
const (
	ReadFailed      Code = "READ_FAILED"
	ProcessNotReady Code = "PROCESS_NOT_READY"
)

// Traits is a set of a code's properties. Code that presents findings asks for these, and keeps no list of codes.
type Traits uint8

// The properties that a code can have.
const (
	// NoCluster means that the reporting process has no complete cluster to describe, so the maps' states say nothing.
	NoCluster Traits = 1 << iota
	// Public findings qualify the state of every map, so a user who may read only some maps sees them too.
	Public
	// NodeFault is a condition of a node that can cause findings about other subjects.
	NodeFault
	// StopsNode means that the node is out of service, although that may be only a warning for the cluster.
	StopsNode
	// BlocksClients can make a client's reads fail although the nodes' own succeed.
	BlocksClients
	// Planned is work that an operator has begun and will end. The Prometheus rules allow it more time, and
	// [Findings.Counts] omits its consequences.
	Planned
	// Quiet findings may be normal however long they last, so the hooks and the monitor's log omit them.
	Quiet
)

// Definition declares all properties of a code.
type Definition struct {
	Code     Code
	Severity Severity
	Traits   Traits
	// Label is the state shown for a node that has this finding. It is set only if the node cannot operate normally.
	Label string
}

// Codes lists the codes that [Check] reports, in ranking order. If several could be the cause of a finding or the label of
// a node, the first is chosen.
var Codes = []Definition{
	{Code: ClusterUnknown, Severity: Critical, Traits: NoCluster | Public},
	{Code: RegistryLost, Severity: Critical, Traits: NoCluster},
	{Code: NoNodes, Severity: Critical, Traits: NoCluster},
	{Code: RestoreIncomplete, Severity: Critical, Traits: NoCluster | Public | BlocksClients},
	{Code: CertsAllExpired, Severity: Critical, Traits: Public},
	{Code: PrimaryDiskUnwritable, Severity: Critical},
	{Code: MapUnavailable, Severity: Critical, Traits: BlocksClients},
	{Code: MapBelowMinReplicas, Severity: Critical},
	{Code: MemoryFull, Severity: Critical},
	{Code: MonitorsUnreachable, Severity: AtRisk, Traits: Public},
	{Code: MonitorPartitioned, Severity: AtRisk},
	{Code: RegistryStale, Severity: AtRisk},
	{Code: FailoverPaused, Severity: AtRisk, Traits: Planned},
	{Code: JournalRepairing, Severity: AtRisk},
	{Code: FailoverUnavailable, Severity: AtRisk},
	{Code: MachineCritical, Severity: AtRisk},
	{Code: ConnectionsBlocked, Severity: AtRisk, Traits: BlocksClients},
	{Code: WitnessUnusable, Severity: AtRisk},
	{Code: MonitorNotInSync, Severity: AtRisk},
	{Code: CertExpired, Severity: AtRisk, Traits: BlocksClients},
	{Code: ProxyDown, Severity: AtRisk},
	{Code: NodeDataMissing, Severity: Warning, Traits: NodeFault | StopsNode, Label: "no data"},
	{Code: NodeDown, Severity: Warning, Traits: NodeFault | StopsNode, Label: Down},
	{Code: NodePortBlocked, Severity: Warning, Traits: NodeFault | StopsNode | BlocksClients, Label: "port closed"},
	{Code: JournalCorrupt, Severity: Warning, Traits: NodeFault | StopsNode, Label: "data corrupt"},
	{Code: ReplicaDiverged, Severity: Warning, Traits: NodeFault | StopsNode, Label: "diverged"},
	{Code: DataDirMissing, Severity: Warning, Traits: NodeFault, Label: "data missing"},
	{Code: DiskFailed, Severity: Warning, Traits: NodeFault | StopsNode, Label: "disk failed"},
	{Code: DiskFull, Severity: Warning, Traits: NodeFault, Label: "disk full"},
	{Code: NodeRejected, Severity: Warning},
	{Code: NodeRemoved, Severity: Warning, Traits: NodeFault, Label: "removed"},
	{Code: NodeMaintenance, Severity: Warning, Traits: NodeFault | Planned, Label: "maintenance"},
	{Code: PriorityZero, Severity: Warning},
	{Code: MonitorLinkSlow, Severity: Warning},
	{Code: MonitorDown, Severity: Warning},
	{Code: DiskSlow, Severity: Warning},
	{Code: ReplicationFailing, Severity: Warning},
	{Code: NodeNotReady, Severity: Warning, Label: "not ready"},
	{Code: MapDegraded, Severity: Warning},
	{Code: MapHidden, Severity: Warning},
	{Code: StandbySlow, Severity: Warning},
	{Code: MemoryNearLimit, Severity: Warning},
	{Code: MemoryLimitLowered, Severity: Warning},
	{Code: DedupQuotaNearLimit, Severity: Warning},
	{Code: AsyncStandbyRejected, Severity: Warning, Label: "rejected"},
	{Code: AsyncStandbyLagging, Severity: Warning, Label: "behind"},
	{Code: StrayReplica, Severity: Warning},
	{Code: PartialPartition, Severity: Warning},
	{Code: CertExpiring, Severity: Warning},
	{Code: ClockSkew, Severity: Warning},
	{Code: RestartWouldFail, Severity: Warning},
	{Code: SettingUnusable, Severity: Warning},
	{Code: BackupFailed, Severity: Warning},
	{Code: BackupOverdue, Severity: Warning},
	{Code: MonitorHookMissing, Severity: Warning},
	{Code: MonitorColocated, Severity: Warning},
	{Code: MonitorListMismatch, Severity: Warning},
	{Code: WitnessRedundant, Severity: Warning},
	{Code: ProxySilent, Severity: Warning, Traits: Quiet},
	{Code: VersionSkew, Severity: Warning, Traits: Planned | Quiet},
	{Code: PairSplit, Severity: Info},
	{Code: UpgradePending, Severity: Info},
}

// ClientCodes lists the codes that only the health command reports.
var ClientCodes = []Definition{{Code: ReadFailed, Severity: Critical}, {Code: ProcessNotReady, Severity: AtRisk}}

// Rank returns the position of c in [Codes], or -1 if it is not listed.
func (c Code) Rank() int {
	return slices.IndexFunc(Codes, func(d Definition) bool { return d.Code == c })
}

// Is reports whether c has any of traits.
func (c Code) Is(traits Traits) bool { return c.definition().Traits&traits != 0 }

// definition returns the entry of c in [Codes], or the zero value.
func (c Code) definition() Definition {
	if i := c.Rank(); i >= 0 {
		return Codes[i]
	}
	return Definition{}
}

// nodeFaults lists the codes with the trait [NodeFault].
var nodeFaults = func() (codes []Code) {
	for _, d := range Codes {
		if d.Traits&NodeFault != 0 {
			codes = append(codes, d.Code)
		}
	}
	return codes
}()
