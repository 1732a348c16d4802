package daemon

import (
	"cmp"
	"errors"
	"os"
	"runtime/debug"
	"strconv"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/prometheus/procfs"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
)

// Memory sizes, in bytes.
const (
	// MinMemory is the minimum for --memory. With less, a single maximum-size request could crash the process.
	MinMemory = 128 << 20
	// assumedMemory is used if the memory is unknown, as in tests that run several daemons in one process.
	assumedMemory int64 = 16 << 30
	// maxSystemMemory caps the quarter of a machine's memory that is left to the kernel and other programs.
	maxSystemMemory = 256 << 20
	// maxMemory32 is roughly what the Go runtime can use in a 32-bit address space.
	maxMemory32 int64 = 2 << 30
)

// memoryFlag is the memorySource for an operator-supplied limit.
const memoryFlag = "--memory"

// UsableMemory returns the process's memory limit in bytes, which [quota.BudgetsFor] divides.
func (o Options) UsableMemory() int64 { return cmp.Or(o.Memory, assumedMemory) }

// assumedOpenFiles is used if the daemon does not own the process, as in tests on an in-memory network.
const assumedOpenFiles = 1 << 20

// Limits returns the quotas that the process's memory and open file limits allow.
func (o Options) Limits() quota.Limits {
	return quota.LimitsFor(o.UsableMemory(), cmp.Or(o.OpenFiles, assumedOpenFiles))
}

// detectMemory sets o.Memory from the machine and cgroup, unless the flag has set a size that the machine has. machine
// is in bytes, or 0 if unknown.
//
// A flag outlives a move to a smaller machine. A node that trusted it would be killed before it rejects a write, and one
// that failed to start would leave its maps without a standby.
func (o *Options) detectMemory(machine int64) {
	o.memorySource = memoryFlag
	if o.Memory != 0 && (machine == 0 || o.Memory <= machine) {
		return
	}

	o.RequestedMemory = o.Memory
	cgroup, err := memlimit.FromCgroup()
	noLimit := errors.Is(err, memlimit.ErrNoLimit) || errors.Is(err, memlimit.ErrNoCgroup) ||
		errors.Is(err, memlimit.ErrCgroupsNotSupported)
	o.Memory, o.memorySource = chooseMemory(machine, int64(cgroup), strconv.IntSize)
	if err != nil && !noLimit {
		o.memorySource += " (cgroup limit unknown: " + err.Error() + ")"
	}
}

// MachineMemory returns the machine's memory in bytes, or 0. It prefers /proc/meminfo, because an LXC container's limit
// appears there but not in the system call.
func MachineMemory() int64 {
	if proc, err := procfs.NewDefaultFS(); err == nil {
		if info, err := proc.Meminfo(); err == nil && info.MemTotalBytes != nil {
			return int64(*info.MemTotalBytes)
		}
	}
	total, _ := memlimit.FromSystem() // 0 on error
	return int64(total)
}

// chooseMemory returns the process's memory limit and its source. machine and cgroup are 0 if unknown.
func chooseMemory(machine, cgroup int64, bits int) (memory int64, source string) {
	memory, source = assumedMemory, "assumption"
	if machine > 0 {
		memory, source = machine-min(machine/4, maxSystemMemory), "machine"
	}
	if cgroup > 0 && cgroup <= memory {
		memory, source = cgroup, "cgroup"
	}
	if bits == 32 && memory > maxMemory32 {
		return maxMemory32, "address space"
	}
	return memory, source
}

// SetHeapLimit sets the runtime's soft memory limit for a process that may use memory bytes, unless GOMEMLIMIT is set. It
// returns the limit as text for the log, and a function that restores the previous one.
func SetHeapLimit(memory int64) (limit string, restore func()) {
	if os.Getenv("GOMEMLIMIT") != "" {
		return "GOMEMLIMIT", func() {}
	}

	heap := quota.BudgetsFor(memory).Heap
	previous := debug.SetMemoryLimit(heap)
	return protocol.FormatSize(heap), func() { debug.SetMemoryLimit(previous) }
}

// OwnsProcess reports whether the options came from [Options.Parse]. Otherwise several daemons may share the heap.
func (o Options) OwnsProcess() bool { return o.memorySource != "" }

// LimitHeap sets the runtime's soft memory limit, unless GOMEMLIMIT is set, and logs the chosen limits. It is a no-op
// unless the daemon owns the process.
func (o Options) LimitHeap() {
	if !o.OwnsProcess() {
		return
	}
	budgets := quota.BudgetsFor(o.Memory)
	heap, _ := SetHeapLimit(o.Memory)
	o.Log.Info().Str("memory", protocol.FormatSize(o.Memory)).Str("from", o.memorySource).Str("heap", heap).
		Str("requests", protocol.FormatSize(budgets.Requests)).Msg("memory limits set")
	if o.RequestedMemory != 0 {
		o.Log.Warn().Str("requested", protocol.FormatSize(o.RequestedMemory)).Str("limit", protocol.FormatSize(o.Memory)).
			Msg("--memory exceeds this machine's memory, using a lower limit")
	}
	if o.Memory < MinMemory {
		o.Log.Warn().Str("needed", protocol.FormatFlagSize(MinMemory)).
			Msg("insufficient memory: large requests may crash this process")
	}
}
