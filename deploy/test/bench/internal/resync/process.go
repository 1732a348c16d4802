package resync

import (
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
)

// Process is a monitor or node. PID is 0 if it is not running.
type Process struct {
	Name string
	PID  int
	Dir  string // data directory
}

// Memory returns the process's resident set size in bytes, or 0 if it is unavailable.
func (p Process) Memory() int64 {
	status, err := os.ReadFile("/proc/" + strconv.Itoa(p.PID) + "/status")
	if err != nil || p.PID == 0 {
		return 0
	}
	for line := range strings.Lines(string(status)) {
		if rest, ok := strings.CutPrefix(line, "VmRSS:"); ok {
			n, _ := strconv.ParseInt(strings.TrimSuffix(strings.TrimSpace(rest), " kB"), 10, 64) // 0 on error
			return n << 10
		}
	}
	return 0
}

// Disk returns the disk usage of the process's files in bytes. Files created or removed concurrently may or may not be
// counted.
func (p Process) Disk() int64 {
	var sum int64
	_ = filepath.WalkDir(p.Dir, func(_ string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return nil
		}
		if info, err := e.Info(); err == nil {
			if stat, ok := info.Sys().(*syscall.Stat_t); ok {
				sum += stat.Blocks * 512
			}
		}
		return nil
	})
	return sum
}
