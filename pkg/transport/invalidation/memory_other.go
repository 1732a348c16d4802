//go:build !linux

package invalidation

// Machine implements [SharedMemory], and always fails.
func (SystemV) Machine() (string, error) { return "", errUnsupported }

// Create implements [SharedMemory], and always fails.
func (SystemV) Create() (Segment, error) { return Segment{}, errUnsupported }

// Attach implements [SharedMemory], and always fails.
func (SystemV) Attach(int) (Segment, error) { return Segment{}, errUnsupported }
