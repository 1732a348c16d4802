package lua

import (
	"slices"

	"github.com/yuin/gopher-lua/ast"
)

// statement is a compiled statement. Unless it returns from its function, it leaves the stack's size unchanged.
type statement func(*Machine) flow

// flow determines what follows a statement.
type flow int

const (
	flowNext flow = iota
	flowBreak
	flowReturn   // the results were pushed
	flowTailCall // a function and its arguments were pushed
)

// afterLoop returns what follows a loop whose body ended it with f.
func (f flow) afterLoop() flow {
	if f == flowBreak {
		return flowNext
	}
	return f
}

func (c *compiler) block(nodes []ast.Stmt) statement {
	defer c.endScope(len(c.scope))
	return c.sequence(nodes)
}

// sequence is like [compiler.block], but leaves the variables in scope.
func (c *compiler) sequence(nodes []ast.Stmt) statement {
	c.script.nodes++
	statements := make([]statement, len(nodes))
	lines := make([]int, len(nodes))
	for i, node := range nodes {
		statements[i] = c.statement(node)
		lines[i] = node.Line()
	}

	return func(m *Machine) flow {
		m.spend(nodeSteps)
		for i, s := range statements {
			m.spend(nodeSteps)
			m.line = lines[i]
			if result := s(m); result != flowNext {
				return result
			}
		}
		return flowNext
	}
}

func (c *compiler) statement(node ast.Stmt) statement {
	c.enter(node)
	defer c.leave()

	switch n := node.(type) {
	case *ast.LocalAssignStmt:
		return c.local(n)
	case *ast.AssignStmt:
		return c.assignment(n.Lhs, n.Rhs)
	case *ast.FuncDefStmt:
		return c.definition(n)
	case *ast.FuncCallStmt:
		return discarding(c.expression(n.Expr))
	case *ast.DoBlockStmt:
		return c.block(n.Stmts)
	case *ast.IfStmt:
		return c.conditional(n)
	case *ast.WhileStmt:
		return c.whileLoop(n)
	case *ast.RepeatStmt:
		return c.repeatLoop(n)
	case *ast.NumberForStmt:
		return c.numericLoop(n)
	case *ast.GenericForStmt:
		return c.genericLoop(n)
	case *ast.ReturnStmt:
		return c.returning(n.Exprs)
	case *ast.BreakStmt:
		if c.loops == 0 {
			c.reject("no loop to break")
		}
		return func(*Machine) flow { return flowBreak }
	}

	c.reject("Lua 5.1 has no goto")
	return nil
}

func discarding(e expression) statement {
	return func(m *Machine) flow {
		e(m)
		return flowNext
	}
}

func (c *compiler) local(n *ast.LocalAssignStmt) statement {
	// The parser sets the last line only for "local function", whose name is in scope in its body.
	if n.LastLine() != 0 {
		v := c.declare(n.Names...)[0]
		function := c.expression(n.Exprs[0])
		return func(m *Machine) flow {
			v.declare(m, nil)
			v.store(m, function(m))
			return flowNext
		}
	}

	values := c.list(n.Exprs)
	variables := c.declare(n.Names...)
	return func(m *Machine) flow {
		at := len(m.stack)
		values(m)
		m.declareAll(variables, at)
		return flowNext
	}
}

// declareAll moves the values from index at into new variables.
func (m *Machine) declareAll(variables []*variable, at int) {
	m.spend(len(variables) * nodeSteps)
	m.setTop(at + len(variables))
	for i, v := range variables {
		v.declare(m, m.stack[at+i])
	}
	m.setTop(at)
}

func (c *compiler) definition(n *ast.FuncDefStmt) statement {
	target := n.Name.Func
	if target == nil {
		target = &ast.AttrGetExpr{Object: n.Name.Receiver, Key: &ast.StringExpr{Value: n.Name.Method}}
		n.Func.ParList.Names = slices.Insert(n.Func.ParList.Names, 0, "self")
	}
	return c.assignment([]ast.Expr{target}, []ast.Expr{n.Func})
}

// assigner stores a value in a target of an assignment, whose operands begin at an index of the stack.
type assigner func(m *Machine, operands int, value Value)

// assignment evaluates the targets' tables and keys, and then all values, before it stores any.
func (c *compiler) assignment(targets, sources []ast.Expr) statement {
	var operands []ast.Expr
	var locals []*variable // for each operand; see [compiler.operands]
	assigners := make([]assigner, len(targets))
	for i, target := range targets {
		switch target := target.(type) {
		case *ast.IdentExpr:
			assigners[i] = c.variableAssigner(target.Value)
		case *ast.AttrGetExpr:
			assigners[i] = fieldAssigner(len(operands))
			operands = append(operands, target.Object, target.Key)
			locals = append(locals, c.asLocal(target.Object), c.asLocal(target.Key))
		}
	}
	c.script.nodes += len(targets)
	evaluate := c.list(slices.Concat(operands, sources))

	return func(m *Machine) flow {
		at := len(m.stack)
		evaluate(m)
		for i, v := range locals {
			if v != nil {
				m.stack[at+i] = v.load(m)
			}
		}

		values := at + len(locals)
		m.spend(len(assigners) * nodeSteps)
		m.setTop(values + len(assigners))
		for i, assign := range slices.Backward(assigners) {
			assign(m, at, m.stack[values+i])
		}
		m.setTop(at)
		return flowNext
	}
}

func fieldAssigner(offset int) assigner {
	return func(m *Machine, at int, value Value) { m.set(m.stack[at+offset], m.stack[at+offset+1], value) }
}

func (c *compiler) variableAssigner(name string) assigner {
	if v := c.findLocal(name); v != nil {
		return func(m *Machine, _ int, value Value) { v.store(m, value) }
	}
	if index := c.findUpvalue(name); index >= 0 {
		return func(m *Machine, _ int, value Value) { m.function.upvalues[index].value = value }
	}
	return func(m *Machine, _ int, value Value) { m.set(&m.globals, name, value) }
}

func (c *compiler) conditional(n *ast.IfStmt) statement {
	condition := c.expression(n.Condition)
	then := c.block(n.Then)
	otherwise := c.block(n.Else)

	return func(m *Machine) flow {
		if isTrue(condition(m)) {
			return then(m)
		}
		return otherwise(m)
	}
}

func (c *compiler) returning(nodes []ast.Expr) statement {
	if len(nodes) == 1 {
		if call, ok := nodes[0].(*ast.FuncCallExpr); ok && !call.AdjustRet {
			return c.tailCall(call)
		}
	}

	results := c.list(nodes)
	return func(m *Machine) flow {
		results(m)
		return flowReturn
	}
}

func (c *compiler) tailCall(n *ast.FuncCallExpr) statement {
	prepare := c.prepareCall(n)
	return func(m *Machine) flow {
		at := len(m.stack)
		prepare(m)
		if m.callable(at).native == nil {
			return flowTailCall
		}

		m.call(at) // Its errors need this function's line.
		return flowReturn
	}
}

// loopBody leaves the body's variables in scope.
func (c *compiler) loopBody(nodes []ast.Stmt) statement {
	c.loops++
	body := c.sequence(nodes)
	c.loops--
	return body
}

func (c *compiler) whileLoop(n *ast.WhileStmt) statement {
	defer c.endScope(len(c.scope))
	condition := c.expression(n.Condition)
	body := c.loopBody(n.Stmts)

	return func(m *Machine) flow {
		for isTrue(condition(m)) {
			if result := body(m); result != flowNext {
				return result.afterLoop()
			}
		}
		return flowNext
	}
}

func (c *compiler) repeatLoop(n *ast.RepeatStmt) statement {
	defer c.endScope(len(c.scope))
	body := c.loopBody(n.Stmts)
	condition := c.expression(n.Condition)

	return func(m *Machine) flow {
		for {
			if result := body(m); result != flowNext || isTrue(condition(m)) {
				return result.afterLoop()
			}
		}
	}
}

func (c *compiler) numericLoop(n *ast.NumberForStmt) statement {
	defer c.endScope(len(c.scope))
	if n.Step == nil {
		n.Step = &ast.NumberExpr{Value: "1"}
	}
	bounds := c.list([]ast.Expr{n.Init, n.Limit, n.Step})
	counter := c.declare(n.Name)[0]
	body := c.loopBody(n.Stmts)

	return func(m *Machine) flow {
		at := len(m.stack)
		bounds(m)
		m.setTop(at + 3)
		first := m.loopBound(at, "initial value")
		limit := m.loopBound(at+1, "limit")
		step := m.loopBound(at+2, "step")
		m.setTop(at)

		// Lua subtracts the step first, which can round.
		for i := first - step + step; (step > 0 && i <= limit) || (step <= 0 && i >= limit); i += step {
			m.spend(operatorSteps)
			counter.declare(m, i)
			if result := body(m); result != flowNext {
				return result.afterLoop()
			}
		}
		return flowNext
	}
}

func (m *Machine) loopBound(at int, role string) float64 {
	m.spend(nodeSteps)
	n, ok := m.toNumber(m.stack[at])
	if !ok {
		m.errorf("'for' %s must be a number", role)
	}
	return n
}

func (c *compiler) genericLoop(n *ast.GenericForStmt) statement {
	defer c.endScope(len(c.scope))
	values := c.list(n.Exprs)
	hidden := c.declare("(iterator)", "(state)", "(control)")
	variables := c.declare(n.Names...)
	body := c.loopBody(n.Stmts)

	return func(m *Machine) flow {
		at := len(m.stack)
		values(m)
		m.declareAll(hidden, at)

		for {
			for _, v := range hidden {
				m.push(v.load(m))
			}
			m.call(at)
			m.declareAll(variables, at)

			control := variables[0].load(m)
			if control == nil {
				return flowNext
			}
			hidden[2].store(m, control)

			if result := body(m); result != flowNext {
				return result.afterLoop()
			}
		}
	}
}
