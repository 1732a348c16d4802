package lua

// This file implements https://www.lua.org/manual/5.1/manual.html#5.5.

func tableLibrary() Fields {
	return Fields{
		"concat":   tableConcat,
		"foreach":  tableForEach,
		"foreachi": tableForEachElement,
		"getn":     func(c Call) { c.Return(float64(c.machine.border(c.table()))) },
		"insert":   tableInsert,
		"maxn":     tableMaxIndex,
		"remove":   tableRemove,
		"setn":     func(c Call) { c.errorf("'setn' is obsolete") },
		"sort":     tableSort,
	}
}

func tableConcat(c Call) {
	t := c.table()
	separator := ""
	if c.Arg(2) != nil {
		separator = c.Text(2)
	}
	first, last := c.optionalInteger(3, 1), c.optionalInteger(4, c.machine.border(t))

	out := c.newBuffer()
	for i := first; i <= last; i++ {
		text, ok := c.machine.toText(t.At(i))
		if !ok {
			c.errorf("invalid value (%s) at index %d in table for 'concat'", typeName(t.At(i)), i)
		}

		out.write(text)
		if i == last {
			break
		}
		out.write(separator)
	}
	c.Return(out.text())
}

func tableForEach(c Call) {
	t, visit := c.table(), c.function(2)
	for key, value := range c.machine.fields(t) {
		if result := c.machine.callValue(visit, key, value); result != nil {
			c.Return(result)
			return
		}
	}
}

func tableForEachElement(c Call) {
	t, visit := c.table(), c.function(2)
	for i := range c.machine.border(t) {
		if result := c.machine.callValue(visit, float64(i+1), t.At(i+1)); result != nil {
			c.Return(result)
			return
		}
	}
}

func tableInsert(c Call) {
	t := c.table()
	end := c.machine.border(t) + 1
	at := end
	if c.count == 3 {
		at = c.integer(2)
	} else if c.count != 2 {
		c.errorf("wrong number of arguments to 'insert'")
	}

	for i := end; i > at; i-- {
		c.machine.setAt(t, i, t.At(i-1))
	}
	c.machine.setAt(t, at, c.Arg(c.count))
}

func tableRemove(c Call) {
	t := c.table()
	last := c.machine.border(t)
	at := c.optionalInteger(2, last)
	if at < 1 || at > last {
		return
	}

	c.Return(t.At(at))
	for i := at; i < last; i++ {
		c.machine.setAt(t, i, t.At(i+1))
	}
	c.machine.setAt(t, last, nil)
}

func tableMaxIndex(c Call) {
	largest := 0.0
	for key := range c.machine.fields(c.table()) {
		if n, ok := key.(float64); ok {
			largest = max(largest, n)
		}
	}
	c.Return(largest)
}

func tableSort(c Call) {
	s := sorter{Call: c, list: c.table()}
	if c.Arg(2) != nil {
		s.order = c.function(2)
	}
	s.sort(1, c.machine.border(s.list))
}

// sorter is Sedgewick's median-of-three quicksort, which Lua uses. Another algorithm would order ties differently.
type sorter struct {
	Call
	list  *Table
	order *Function // nil for the operator <
}

func (s sorter) less(a, b Value) bool {
	if s.order != nil {
		return isTrue(s.machine.callValue(s.order, a, b))
	}
	s.Spend(operatorSteps)
	return s.machine.less(a, b, false)
}

func (s sorter) swap(i, j int) {
	a, b := s.list.At(i), s.list.At(j)
	s.machine.setAt(s.list, i, b)
	s.machine.setAt(s.list, j, a)
}

// arrange orders two elements, and reports whether it swapped them.
func (s sorter) arrange(i, j int) bool {
	isReversed := s.less(s.list.At(j), s.list.At(i))
	if isReversed {
		s.swap(i, j)
	}
	return isReversed
}

func (s sorter) sort(low, high int) {
	for low < high {
		middle := (low + high) / 2
		s.arrange(low, high)
		if high-low > 1 && !s.arrange(low, middle) {
			s.arrange(middle, high)
		}
		if high-low <= 2 {
			return
		}

		// Recursing into the smaller part bounds the depth.
		if split := s.partition(low, middle, high); split-low < high-split {
			s.sort(low, split-1)
			low = split + 1
		} else {
			s.sort(split+1, high)
			high = split - 1
		}
	}
}

// partition moves the middle element to its final index, which it returns.
func (s sorter) partition(low, middle, high int) int {
	pivot := s.list.At(middle)
	s.swap(middle, high-1)

	s.Return(pivot) // The order function may remove it from the list, but measurements must see it.
	defer s.pop()

	for i, j := low+1, high-2; ; i, j = i+1, j-1 {
		for ; s.less(s.list.At(i), pivot); i++ {
			s.checkOrder(i <= high)
		}
		for ; s.less(pivot, s.list.At(j)); j-- {
			s.checkOrder(j >= low)
		}

		if j < i {
			s.swap(high-1, i)
			return i
		}
		s.swap(i, j)
	}
}

func (s sorter) checkOrder(isInRange bool) {
	if !isInRange {
		s.errorf("invalid order function for sorting")
	}
}
