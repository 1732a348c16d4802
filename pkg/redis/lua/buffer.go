package lua

import "strings"

// The sizes of a buffer's chunks, unless a single write needs more.
const (
	minBufferChunk = 64
	maxBufferChunk = 64 << 10
)

// buffer builds a string in a native function, within the script's limits. It collects chunks, because one slice that
// grows would allocate and copy several times the bytes that the script is charged for.
type buffer struct {
	machine *Machine
	bytes   []byte // the last chunk, to which callers may append what they have announced to [buffer.grow]

	earlier       [][]byte
	earlierLength int
}

func (b *buffer) length() int { return b.earlierLength + len(b.bytes) }

// grow makes space for n more bytes in the last chunk.
func (b *buffer) grow(n int) {
	b.machine.spend(nodeSteps + n/allocatedBytesPerStep)
	unused := cap(b.bytes) - len(b.bytes)
	if n <= unused {
		return
	}

	// The end of the old chunk stays unused. It stops counting, so that the sizes of the writes do not decide what fits
	// into a script's memory.
	size := max(n, minBufferChunk, min(b.length(), maxBufferChunk))
	b.machine.pin(size - unused)
	if len(b.bytes) > 0 {
		b.earlier, b.earlierLength = append(b.earlier, b.bytes), b.length()
	}
	b.bytes = make([]byte, 0, size)
}

func (b *buffer) write(text string) {
	b.grow(len(text))
	b.bytes = append(b.bytes, text...)
}

func (b *buffer) writeByte(c byte) {
	b.grow(1)
	b.bytes = append(b.bytes, c)
}

// reset empties the buffer, and keeps only its last chunk.
func (b *buffer) reset() {
	b.machine.pinned -= b.earlierLength
	b.bytes, b.earlier, b.earlierLength = b.bytes[:0], nil, 0
}

func (b *buffer) text() string {
	b.machine.spend(objectSteps)
	b.machine.allocate(b.length())

	var text strings.Builder
	text.Grow(b.length())
	for _, chunk := range b.earlier {
		text.Write(chunk)
	}
	text.Write(b.bytes)
	return text.String()
}
