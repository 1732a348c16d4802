// Package isolate runs a test binary in its own network and mount namespaces. Tests can then create network devices
// and fill file systems without affecting the machine. [Main] starts the binary again inside the namespaces, which
// disappear with its processes, however those end.
//
// This needs Linux, and either root or unprivileged user namespaces. Otherwise the tests run without isolation, and
// receive the reason as an error.
package isolate

// Main calls run once, and returns its exit code. If wanted is true, it tries to do so in a child process with new
// namespaces. The argument of run is nil if the process is isolated, and otherwise the reason why it is not.
func Main(wanted bool, run func(missing error) int) int {
	return start(wanted, run)
}

// Mount puts an empty file system of so many bytes, in memory, over a directory
// that exists, until Unmount or the end of the process. It must only be called
// where Main has said that the process is isolated.
func Mount(dir string, bytes int64) error { return mount(dir, bytes) }

// Unmount removes a file system of [Mount], with all its files. They must no longer be in use.
func Unmount(dir string) error { return unmount(dir) }
