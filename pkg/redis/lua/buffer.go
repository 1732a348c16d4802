package lua

import "strings"

const (
	minBufferGrowth = 64
	// maxMovedBytes is the most that a buffer copies in order to grow.
	maxMovedBytes = 16 << 10
)

// buffer builds a string in a native function, within the script's limits. A long one grows by further chunks, because
// moving it would allocate and copy several times the bytes that the script is charged for.
type buffer struct {
	machine    *Machine
	full       [][]byte
	fullLength int
	last       []byte
}

func (b *buffer) length() int { return b.fullLength + len(b.last) }

func (b *buffer) write[T string | []byte](text T) {
	b.machine.spend(nodeSteps + len(text)/allocatedBytesPerStep)

	if unused := cap(b.last) - len(b.last); len(text) > unused {
		growth := max(len(text), b.length()/2, minBufferGrowth) - unused
		b.machine.pin(growth)
		if b.length() <= maxMovedBytes {
			b.last = append(make([]byte, 0, cap(b.last)+growth), b.last...)
		} else {
			b.last = append(b.last, text[:unused]...)
			b.full, b.fullLength = append(b.full, b.last), b.length()
			b.last, text = make([]byte, 0, growth), text[unused:]
		}
	}
	b.last = append(b.last, text...)
}

func (b *buffer) writeByte(c byte) {
	if len(b.last) == cap(b.last) {
		b.write([]byte{c})
		return
	}
	b.machine.spend(nodeSteps)
	b.last = append(b.last, c)
}

// reset empties the buffer, and keeps its capacity.
func (b *buffer) reset() {
	if b.full != nil {
		b.full, b.fullLength, b.last = nil, 0, make([]byte, 0, b.fullLength+cap(b.last))
	}
	b.last = b.last[:0]
}

func (b *buffer) text() string {
	b.machine.spend(objectSteps)
	b.machine.allocate(b.length())
	if b.full == nil {
		return string(b.last)
	}

	var text strings.Builder
	text.Grow(b.length())
	for _, chunk := range b.full {
		text.Write(chunk)
	}
	text.Write(b.last)
	return text.String()
}
