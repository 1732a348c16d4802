package lua

import "strings"

const minBufferChunk = 64

// buffer builds a string in a native function, within the script's limits. It collects chunks, because one slice that
// grows would allocate and copy several times the bytes that the script is charged for.
type buffer struct {
	machine *Machine
	bytes   []byte // the last chunk, to which callers may append what they have announced to [buffer.grow]

	earlier       [][]byte
	earlierLength int
}

func (b *buffer) length() int { return b.earlierLength + len(b.bytes) }

// grow charges for n more bytes, and makes space for all of them in the last chunk. The end of the previous chunk stays
// unused, so n should be small.
func (b *buffer) grow(n int) {
	b.charge(n)
	b.makeSpace(n)
}

func (b *buffer) charge(n int) { b.machine.spend(nodeSteps + n/allocatedBytesPerStep) }

func (b *buffer) makeSpace(n int) {
	if n <= cap(b.bytes)-len(b.bytes) {
		return
	}

	size := max(n, minBufferChunk, b.length()/8) // Unused space also counts as the script's memory.
	b.machine.pin(size)
	if b.bytes != nil {
		b.earlier, b.earlierLength = append(b.earlier, b.bytes), b.length()
	}
	b.bytes = make([]byte, 0, size)
}

// write fills the last chunk before it begins another.
func (b *buffer) write[T string | []byte](text T) {
	b.charge(len(text))

	fitting := min(len(text), cap(b.bytes)-len(b.bytes))
	b.bytes = append(b.bytes, text[:fitting]...)
	b.makeSpace(len(text) - fitting)
	b.bytes = append(b.bytes, text[fitting:]...)
}

func (b *buffer) writeByte(c byte) {
	b.grow(1)
	b.bytes = append(b.bytes, c)
}

// reset empties the buffer, and keeps only its last chunk.
func (b *buffer) reset() {
	for _, chunk := range b.earlier {
		b.machine.pinned -= cap(chunk)
	}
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
