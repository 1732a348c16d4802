package lua

import (
	"fmt"

	"github.com/yuin/gopher-lua/ast"
)

type (
	// expression is a compiled expression with one value.
	expression func(*Machine) Value
	// pusher pushes any number of values.
	pusher func(*Machine)
)

func constant(v Value) expression { return func(*Machine) Value { return v } }

func firstOf(values pusher) expression {
	return func(m *Machine) Value {
		at := len(m.stack)
		values(m)
		return m.popFirst(at)
	}
}

func (c *compiler) expression(node ast.Expr) expression {
	c.enter(node)
	defer c.leave()

	switch n := node.(type) {
	case *ast.NilExpr:
		return constant(nil)
	case *ast.TrueExpr:
		return constant(true)
	case *ast.FalseExpr:
		return constant(false)
	case *ast.StringExpr:
		return constant(n.Value)
	case *ast.NumberExpr:
		number, ok := parseNumber(n.Value)
		if !ok {
			c.reject("malformed number")
		}
		return constant(number)

	case *ast.IdentExpr:
		return c.variable(n.Value)
	case *ast.Comma3Expr:
		return firstOf(c.varargs())
	case *ast.FuncCallExpr:
		return firstOf(c.call(n))
	case *ast.FunctionExpr:
		return c.closure(n)
	case *ast.TableExpr:
		return c.constructor(n)

	case *ast.UnaryNotOpExpr:
		operand := c.expression(n.Expr)
		return func(m *Machine) Value {
			m.spend(nodeSteps)
			return !isTrue(operand(m))
		}
	case *ast.UnaryLenOpExpr:
		operand := c.expression(n.Expr)
		return func(m *Machine) Value {
			m.spend(operatorSteps)
			return m.length(operand(m))
		}
	case *ast.UnaryMinusOpExpr:
		operand := c.expression(n.Expr)
		return func(m *Machine) Value {
			v := operand(m)
			m.spend(operatorSteps)
			return m.arithmetic(negation, v, v)
		}

	case *ast.AttrGetExpr:
		o := c.operands(n.Object, n.Key)
		return func(m *Machine) Value { return m.get(o.evaluate(m)) }
	case *ast.StringConcatOpExpr:
		o := operands{left: c.expression(n.Lhs), right: c.expression(n.Rhs)}
		return func(m *Machine) Value { return m.concat(o.evaluate(m)) }
	case *ast.ArithmeticOpExpr:
		o, op := c.operands(n.Lhs, n.Rhs), operators[n.Operator]
		return func(m *Machine) Value {
			a, b := o.evaluate(m)
			return m.arithmetic(op, a, b)
		}
	case *ast.LogicalOpExpr:
		return c.logical(n)
	case *ast.RelationalOpExpr:
		return c.comparison(n)
	}
	panic(fmt.Sprintf("unknown expression %T", node))
}

func (c *compiler) variable(name string) expression {
	if v := c.findLocal(name); v != nil {
		return v.load
	}
	if index := c.findUpvalue(name); index >= 0 {
		return func(m *Machine) Value { return m.function.upvalues[index].value }
	}

	key := Value(name)
	return func(m *Machine) Value { return m.get(&m.globals, key) }
}

// asLocal returns the local variable that node names, or nil.
func (c *compiler) asLocal(node ast.Expr) *variable {
	if name, ok := node.(*ast.IdentExpr); ok {
		return c.findLocal(name.Value)
	}
	return nil
}

// operands are the two sides of an operator.
type operands struct {
	left, right expression
	isLeftLast  bool
}

// operands compiles the sides of an operator that, in the reference implementation, uses local variables in place. So
// "n + f()" sees what f assigns to n.
func (c *compiler) operands(left, right ast.Expr) operands {
	return operands{left: c.expression(left), right: c.expression(right), isLeftLast: c.asLocal(left) != nil}
}

func (o operands) evaluate(m *Machine) (a, b Value) {
	if o.isLeftLast {
		b = o.right(m)
		a = o.left(m)
	} else {
		m.push(o.left(m)) // There, measurements see it.
		b = o.right(m)
		a = m.popFirst(len(m.stack) - 1)
	}

	m.spend(operatorSteps)
	return a, b
}

func (c *compiler) logical(n *ast.LogicalOpExpr) expression {
	left, right := c.expression(n.Lhs), c.expression(n.Rhs)
	decisive := n.Operator == "or"

	return func(m *Machine) Value {
		m.spend(nodeSteps)
		if v := left(m); isTrue(v) == decisive {
			return v
		}
		return right(m)
	}
}

func (c *compiler) comparison(n *ast.RelationalOpExpr) expression {
	o := c.operands(n.Lhs, n.Rhs)
	if n.Operator == "==" || n.Operator == "~=" {
		want := n.Operator == "=="
		return func(m *Machine) Value { return m.equal(o.evaluate(m)) == want }
	}

	isReversed := n.Operator[0] == '>'
	orEqual := len(n.Operator) == 2
	return func(m *Machine) Value {
		a, b := o.evaluate(m)
		if isReversed {
			a, b = b, a
		}
		return m.less(a, b, orEqual)
	}
}

// list pushes one value of each expression, but all of the last.
func (c *compiler) list(nodes []ast.Expr) pusher {
	c.script.nodes++
	var singles []expression
	var rest pusher
	for i, node := range nodes {
		if i == len(nodes)-1 {
			rest = c.multiple(node)
		}
		if rest == nil {
			singles = append(singles, c.expression(node))
		}
	}

	return func(m *Machine) {
		m.allocate(len(singles) * valueBytes)
		for _, e := range singles {
			m.push(e(m))
		}
		if rest != nil {
			rest(m)
		}
	}
}

// multiple returns nil for an expression that has exactly one value.
func (c *compiler) multiple(node ast.Expr) pusher {
	if n, ok := node.(*ast.FuncCallExpr); ok && !n.AdjustRet {
		c.enter(node)
		defer c.leave()
		return c.call(n)
	}
	if n, ok := node.(*ast.Comma3Expr); ok && !n.AdjustRet {
		return c.varargs()
	}
	return nil
}

func (c *compiler) varargs() pusher {
	if !c.isVariadic {
		c.reject("cannot use '...' outside a vararg function")
	}
	c.usesVarargs = true

	return func(m *Machine) {
		m.spend(nodeSteps + m.varargs)
		m.reserve(m.varargs * valueBytes)
		m.stack = append(m.stack, m.stack[m.base-m.varargs:m.base]...)
	}
}

func (c *compiler) call(n *ast.FuncCallExpr) pusher {
	prepare := c.prepareCall(n)
	return func(m *Machine) {
		at := len(m.stack)
		prepare(m)
		m.call(at)
	}
}

// prepareCall pushes a function and its arguments.
func (c *compiler) prepareCall(n *ast.FuncCallExpr) pusher {
	line := n.Line()
	if n.Receiver == nil {
		function, args := c.expression(n.Func), c.list(n.Args)
		return func(m *Machine) {
			m.push(function(m))
			args(m)
			m.line = line
		}
	}

	receiver, args := c.expression(n.Receiver), c.list(n.Args)
	name := Value(n.Method)
	return func(m *Machine) {
		self := receiver(m)
		m.push(nil)
		m.push(self)
		method := m.get(self, name)
		m.stack[len(m.stack)-2] = method

		args(m)
		m.line = line
	}
}

func (c *compiler) closure(n *ast.FunctionExpr) expression {
	inner := &compiler{script: c.script, parent: c, line: c.line, depth: c.depth}
	compiled := inner.function(n.ParList, n.Stmts)
	captures := inner.captures

	return func(m *Machine) Value {
		m.spend(objectSteps)
		m.allocate(objectBytes + len(captures)*valueBytes)
		function := &Function{code: compiled, upvalues: make([]*cell, len(captures))}
		for i, capture := range captures {
			function.upvalues[i] = capture(m)
		}
		return function
	}
}

// constructor compiles a table constructor. The positional fields wait on the stack, and are stored last.
func (c *compiler) constructor(n *ast.TableExpr) expression {
	fields := make([]func(*Machine, *Table), len(n.Fields))
	positional, keyed := 0, 0
	for i, field := range n.Fields {
		var rest pusher
		if field.Key == nil && i == len(fields)-1 {
			rest = c.multiple(field.Value)
		}

		switch {
		case rest != nil:
			fields[i] = func(m *Machine, _ *Table) { rest(m) }
		case field.Key == nil:
			positional++
			value := c.expression(field.Value)
			fields[i] = func(m *Machine, _ *Table) { m.push(value(m)) }
		default:
			keyed++
			o := c.operands(field.Key, field.Value)
			fields[i] = func(m *Machine, t *Table) {
				key, value := o.evaluate(m)
				m.rawSet(t, key, value)
			}
		}
	}
	arraySize, entries := roundSize(positional), roundSize(keyed)

	return func(m *Machine) Value {
		at := len(m.stack)
		t := new(Table)
		m.push(t)
		m.resize(t, arraySize, entries)
		for _, field := range fields {
			field(m, t)
		}

		values := m.stack[at+1:]
		if len(values) > len(t.array) {
			m.resize(t, len(values), entries)
		}
		copy(t.array, values)
		return m.popFirst(at)
	}
}

// roundSize rounds up to four significant bits, like the sizes in the reference implementation's instructions.
func roundSize(n int) int {
	shift := 0
	for ; n >= 16; shift++ {
		n = (n + 1) / 2
	}
	return n << shift
}
