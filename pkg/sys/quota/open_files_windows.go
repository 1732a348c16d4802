package quota

// OpenFiles returns the process's limit on handles, which Windows fixes.
func OpenFiles() int { return 1 << 24 }
