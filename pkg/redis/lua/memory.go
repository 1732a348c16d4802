package lua

import "unsafe"

// Estimated sizes in bytes, on a 64-bit machine.
const (
	valueBytes  = 32 // an interface, and the number or string header that it points to
	indexBytes  = 56 // an element of [Table.index]
	objectBytes = 80 // a table or a function
	// levelBytes is the Go stack for one level of a syntax tree. Stacks grow by doubling.
	levelBytes = 384
	// Strings of sharedStringBytes or more count once, however many values refer to them.
	sharedStringBytes = 128
)

// memory limits what a script keeps alive.
//
// Go frees the garbage, but does not tell us. Counting only allocations would reject a script that builds a string piece
// by piece. So whenever the budget is spent, the live values are measured, as in the mark phase of a collector. Each must
// be reachable from the stack, or be included in [frame.pinned]. Substrings are copied, because they would keep their
// original alive.
type memory struct {
	limit  int
	budget int  // bytes that may be allocated before the next measurement
	mark   mark // of the latest measurement
}

// mark identifies the last measurement that visited an object.
type mark uint32

// visit reports whether this is the first visit of a measurement.
func (m *mark) visit(current mark) bool {
	isFirst := *m != current
	*m = current
	return isFirst
}

func tableBytes(arraySize, entries int) int {
	bytes := objectBytes + (arraySize+2*entries)*valueBytes
	if entries > maxUnindexed {
		bytes += entries * indexBytes
	}
	return bytes
}

// allocate must be called before memory is allocated. It ends the script if there is not enough.
func (m *Machine) allocate(bytes int) {
	m.spend(bytes / allocatedBytesPerStep)
	m.reserve(bytes)
}

// reserve is like [Machine.allocate] for memory that takes no work to fill.
func (m *Machine) reserve(bytes int) {
	m.memory.budget -= bytes
	if m.memory.budget >= 0 {
		return
	}

	free := m.memory.limit - m.liveBytes() - bytes
	if free < 0 {
		panic(abort{ErrMemory})
	}
	m.memory.budget = max(free, m.memory.limit/8) // A script near its limit must not measure all the time.
}

// pin is like [Machine.reserve] for memory that the stack does not refer to. It counts until the current function returns.
func (m *Machine) pin(bytes int) {
	m.reserve(bytes)
	m.pinned += bytes
}

func (m *Machine) liveBytes() int {
	m.memory.mark++
	c := &census{mark: m.memory.mark, strings: map[*byte]bool{}}

	for _, v := range m.stack {
		c.add(v)
	}
	for _, e := range m.globals.entries {
		c.add(e.value)
	}
	for len(c.pending) > 0 {
		last := c.pending[len(c.pending)-1]
		c.pending = c.pending[:len(c.pending)-1]
		c.addContents(last)
	}

	m.spendEach(c.values, nodeSteps)
	m.spendEach(c.objects+len(c.strings), hashSteps)
	return c.bytes + m.pinned + len(m.stack)*valueBytes
}

// census sums the sizes of values. It does not recurse, because a linked list can be very deep.
type census struct {
	mark    mark
	bytes   int
	values  int // visited
	objects int // tables, functions and long strings among them
	strings map[*byte]bool
	pending []Value // tables and functions whose contents have not been added
}

func (c *census) add(v Value) {
	c.values++
	switch v := v.(type) {
	case string:
		if len(v) >= sharedStringBytes {
			c.objects++
			if c.strings[unsafe.StringData(v)] {
				return
			}
			c.strings[unsafe.StringData(v)] = true
		}
		c.bytes += len(v)

	case *cell:
		if v.mark.visit(c.mark) {
			c.bytes += valueBytes
			c.add(v.value)
		}

	case *Table:
		if v != nil && !v.isReadOnly && v.mark.visit(c.mark) {
			c.pending = append(c.pending, v)
		}

	case *Function:
		isShared := v.native != nil && v.upvalues == nil
		if !isShared && v.mark.visit(c.mark) {
			c.pending = append(c.pending, v)
		}
	}
}

func (c *census) addContents(v Value) {
	c.objects++
	switch v := v.(type) {
	case *Table:
		c.bytes += tableBytes(len(v.array), cap(v.entries))
		c.add(v.meta)
		for _, element := range v.array {
			c.add(element)
		}
		for _, e := range v.entries {
			c.add(e.key)
			c.add(e.value)
		}

	case *Function:
		c.bytes += objectBytes + len(v.upvalues)*valueBytes
		for _, upvalue := range v.upvalues {
			c.add(upvalue)
		}
	}
}
