package setup

import (
	"context"
	"fmt"
	"path/filepath"

	"github.com/prometheus/procfs"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/wire"
)

// checkMachineMemory rejects more memory than the machine has, because the node would be killed before it rejects a
// write. It accepts any size if the machine's is unknown.
func checkMachineMemory(root string, memory int64) error {
	if total := machineMemory(root); total > 0 && memory > total {
		return host.Reject("--memory %s exceeds this machine's %s: leave some for the system and your application",
			protocol.FormatSize(memory), protocol.FormatSize(total))
	}
	return nil
}

// checkDataFits rejects lowering a node's memory below what its data needs, because its maps would then reject writes on
// every node. Caches do not count, since they shrink, and a limit that the operator has set does not depend on memory.
func checkDataFits(node wire.NodeStatus, memory int64) error {
	current := node.Memory
	isLimitOverridden := current.Explicit || current.Maps > quota.BudgetsFor(current.Total).Maps
	if memory == 0 || memory >= current.Total || isLimitOverridden {
		return nil
	}

	if data, limit := current.Used-current.Cached, quota.BudgetsFor(memory).Maps; data > limit {
		return host.Reject("--memory %s allows %s of data, but %s holds %s: choose a larger size, or delete keys first",
			protocol.FormatSize(memory), protocol.FormatSize(limit), node.Name, protocol.FormatSize(data))
	}
	return nil
}

// machineMemory returns the machine's memory in bytes, or 0 if it is unknown.
func machineMemory(root string) int64 {
	proc, err := procfs.NewFS(filepath.Join(root, "proc"))
	if err != nil {
		return 0
	}
	info, err := proc.Meminfo()
	if err != nil || info.MemTotalBytes == nil {
		return 0
	}
	return int64(*info.MemTotalBytes)
}

// memorySetting returns the assignment for exactly that many bytes.
func memorySetting(bytes int64) setting {
	return setting{keyMemory, protocol.FormatFlagSize(bytes)}
}

// printCapacity prints how much data the node holds, if it responds. It asks the node, because the monitor may still
// have the limits from before a restart.
func (j *joinSession) printCapacity(ctx context.Context, status wire.Cluster) {
	var hb wire.Heartbeat
	if err := j.get(ctx, localAddress(j.plan.listen), wire.PathProbe, &hb); err != nil || hb.Memory.Total == 0 {
		return
	}
	j.Printf("%s", describeCapacity(j.plan.name, hb.Memory.MemoryLimits))

	isDetected := j.plan.memory == 0 && j.state.node.get(keyMemory) == ""
	if hint := memoryHint(status, j.plan.name, hb.Memory.Total); isDetected && hint != "" {
		j.Printf("%s", hint)
	}
}

// memoryHint suggests a --memory for the named node if no peer has more than two thirds of its memory, and otherwise
// returns "". The operator has then probably limited the peers to leave room for an application.
func memoryHint(status wire.Cluster, name string, memory int64) string {
	var largest wire.NodeStatus
	for _, n := range status.Nodes {
		if n.Name != name && !n.Removed && !n.Async && n.Memory.Total > largest.Memory.Total {
			largest = n
		}
	}
	if largest.Name == "" || largest.Memory.Total > memory*2/3 {
		return ""
	}

	// Round up, so that the node still holds everything that its peer does.
	const mib = 1 << 20
	matching := (largest.Memory.Total + mib - 1) / mib * mib
	return fmt.Sprintf("%s may use only %s of memory. To match it, run: understudy join --memory %s",
		largest.Name, protocol.FormatSize(largest.Memory.Total), memorySetting(matching).value)
}

func describeCapacity(name string, limits wire.MemoryLimits) string {
	data := "up to " + protocol.FormatSize(limits.Maps)
	if limits.Maps == 0 {
		data = "an unlimited amount"
	}

	remedy := "run: understudy join --memory SIZE"
	if limits.Explicit {
		remedy = "edit UNDERSTUDY_ALL_MAPS_BYTES in " + settingsFile(kindNode) + " and restart the node"
	}
	return fmt.Sprintf("%s may use %s of memory, and accepts %s of data. To change that, %s",
		name, protocol.FormatSize(limits.Total), data, remedy)
}
