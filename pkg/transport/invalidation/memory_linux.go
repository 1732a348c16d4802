package invalidation

import (
	"errors"
	"fmt"
	"io/fs"
	"math/bits"
	"os"
	"strings"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Machine implements [SharedMemory], with the kernel's random boot ID and the process's IPC and time namespaces.
func (SystemV) Machine() (string, error) {
	if bits.UintSize < 64 { // Go may emulate a 64-bit atomic with a lock, which other processes do not share.
		return "", errUnsupported
	}

	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return "", err
	}

	parts := []string{strings.TrimSpace(string(boot))}
	for _, kind := range []string{"ipc", "time"} {
		namespace, err := os.Readlink("/proc/self/ns/" + kind)
		if err != nil && !errors.Is(err, fs.ErrNotExist) { // The kernel may lack this kind.
			return "", err
		}
		parts = append(parts, namespace)
	}
	return strings.Join(parts, " "), nil
}

// Create implements [SharedMemory]. All users can read the segment, because each proxy has an account of its own.
func (SystemV) Create() (Segment, error) {
	id, err := unix.SysvShmGet(unix.IPC_PRIVATE, TableBytes, unix.IPC_CREAT|0o644)
	if err != nil {
		return Segment{}, fmt.Errorf("create shared memory: %w", err)
	}

	// Linux keeps a removed segment while it is attached, and still lets others attach it.
	defer func() { _, _ = unix.SysvShmCtl(id, unix.IPC_RMID, nil) }()
	return attach(id, 0)
}

// Attach implements [SharedMemory].
func (SystemV) Attach(id int) (Segment, error) {
	// Even a brief attachment can disturb another program. PostgreSQL, for one, counts those of its segment.
	var status unix.SysvShmDesc
	if _, err := unix.SysvShmCtl(id, unix.IPC_STAT, &status); err != nil {
		return Segment{}, fmt.Errorf("inspect shared memory: %w", err)
	}
	if status.Segsz != TableBytes {
		return Segment{}, ErrForeignSegment
	}
	return attach(id, unix.SHM_RDONLY)
}

func attach(id, flags int) (Segment, error) {
	memory, err := unix.SysvShmAttach(id, 0, flags)
	if err != nil {
		return Segment{}, fmt.Errorf("attach shared memory: %w", err)
	}

	detach := func() { _ = unix.SysvShmDetach(memory) } // It fails only for a wrong address.
	if len(memory) != TableBytes {
		detach()
		return Segment{}, ErrForeignSegment
	}
	return Segment{ID: id, Words: unsafe.Slice((*atomic.Uint64)(unsafe.Pointer(&memory[0])), tableWords), Detach: detach}, nil
}
