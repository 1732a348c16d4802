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

// These are amounts of memory, in bytes.
const (
	// minMemory is the least that --memory takes. With less, the largest request alone could end the process.
	minMemory = 128 << 20
	// assumedMemory applies if the memory is not known, as in a test that runs several daemons in one process.
	assumedMemory int64 = 16 << 30
	// maxSystemMemory bounds the part of a machine that is left for the kernel and other programs, which is a quarter.
	maxSystemMemory = 256 << 20
	// maxMemory32 is about what the Go runtime can use in an address space of 32 bits.
	maxMemory32 int64 = 2 << 30
)

// memoryFlag is the source of a memory that the operator has set.
const memoryFlag = "--memory"

// UsableMemory returns how many bytes the process may use. [quota.BudgetsOf] divides them.
func (o Options) UsableMemory() int64 { return cmp.Or(o.Memory, assumedMemory) }

// detectMemory sets o.Memory from the machine, unless the flag has set it.
func (o *Options) detectMemory() {
	o.memorySource = memoryFlag
	if o.Memory != 0 {
		return
	}
	cgroup, err := memlimit.FromCgroup()
	hasNone := errors.Is(err, memlimit.ErrNoLimit) || errors.Is(err, memlimit.ErrNoCgroup) ||
		errors.Is(err, memlimit.ErrCgroupsNotSupported)
	o.Memory, o.memorySource = chooseMemory(machineMemory(), int64(cgroup), strconv.IntSize)
	if err != nil && !hasNone {
		o.memorySource += " (cgroup limit unknown: " + err.Error() + ")"
	}
}

// machineMemory returns the memory of the machine in bytes, or 0. It prefers /proc/meminfo, because a container of LXC
// shows its limit there, and not in the system call.
func machineMemory() int64 {
	if proc, err := procfs.NewDefaultFS(); err == nil {
		if info, err := proc.Meminfo(); err == nil && info.MemTotalBytes != nil {
			return int64(*info.MemTotalBytes)
		}
	}
	total, _ := memlimit.FromSystem() // It is 0 after an error.
	return int64(total)
}

// chooseMemory returns what a process may use, and which limit says so. machine and cgroup are 0 if they are not known.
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

// LimitHeap sets the limit of the garbage collector, unless the environment sets GOMEMLIMIT, and logs what was chosen.
// It does nothing unless the options are from [Options.Parse], because only then the daemon has the process to itself.
func (o Options) LimitHeap() {
	if o.memorySource == "" {
		return
	}
	shares := quota.BudgetsOf(o.Memory)
	heap := "GOMEMLIMIT"
	if os.Getenv(heap) == "" {
		debug.SetMemoryLimit(shares.Heap)
		heap = protocol.Size(shares.Heap)
	}
	o.Log.Info().Str("memory", protocol.Size(o.Memory)).Str("from", o.memorySource).Str("heap", heap).
		Str("requests", protocol.Size(shares.Requests)).Msg("memory limits set")
	if o.Memory < minMemory {
		o.Log.Warn().Str("needed", protocol.Size(minMemory)).Msg("insufficient memory: large requests may crash this process")
	}
}
