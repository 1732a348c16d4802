// Package isolate runs a test binary in its own network and mount namespaces, so that tests can create network devices
// and fill file systems without affecting the host. [Main] re-executes the binary inside the namespaces, which
// disappear when its processes exit for any reason.
//
// Isolation requires Linux, and either root or unprivileged user namespaces. Otherwise the tests run without it and
// receive the reason as an error.
package isolate

// Main calls run once and returns its exit code. If enabled is true, it tries to do so in a child process with new
// namespaces. The argument to run is nil if the process is isolated, and otherwise explains why it is not.
func Main(enabled bool, run func(unavailable error) int) int {
	return start(enabled, run)
}

// Mount mounts an empty tmpfs of the given size on an existing directory, until Unmount is called or the process exits.
// The caller must ensure that Main has isolated the process.
func Mount(dir string, bytes int64) error { return mount(dir, bytes) }

// Unmount removes a file system created by [Mount], along with its files, which must not be in use.
func Unmount(dir string) error { return unmount(dir) }
