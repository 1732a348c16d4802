package lua

import (
	"fmt"
	"slices"
	"strings"

	"github.com/yuin/gopher-lua/ast"
	"github.com/yuin/gopher-lua/parse"
)

const (
	// A function has the same limits as in the reference implementation.
	maxLocals   = 200
	maxUpvalues = 60
	// nodeBytes is the estimated size of a compiled node.
	nodeBytes = 72
)

// Script is a compiled script. It is immutable.
type Script struct {
	name  string
	main  *code
	nodes int
}

// Memory estimates the script's size in bytes, excluding its string constants.
func (s *Script) Memory() int64 { return int64(s.nodes) * nodeBytes }

// Compile compiles a script, whose error messages will begin with name. It fails with a syntax error or [ErrTooDeep]. Its
// time and memory are linear in the text, which the caller must limit.
func Compile(name, text string) (*Script, error) {
	if parserDepth(text) > maxNesting {
		return nil, ErrTooDeep
	}
	statements, err := parse.Parse(strings.NewReader(text), name)
	if err != nil {
		return nil, err
	}

	s := &Script{name: name}
	c := &compiler{script: s}
	if _, err := try(func() { s.main = c.function(&ast.ParList{HasVargs: true}, statements) }); err != nil {
		return nil, err
	}
	return s, nil
}

// parserDepth returns a bound on the constructs that are open at any point of text. The parser needs hundreds of bytes of
// stack for each, and has no limit of its own.
func parserDepth(text string) (deepest int) {
	scanner := parse.NewScanner(strings.NewReader(text), "")
	lexer := new(parse.Lexer)
	open := []int{0} // the depth at the start of each open bracket or block

	for depth := 0; ; deepest = max(deepest, depth) {
		token, err := scanner.Scan(lexer)
		if err != nil || token.Type == parse.EOF {
			return deepest
		}

		switch token.Type {
		case '(', '[', '{', parse.TFunction, parse.TDo, parse.TIf, parse.TRepeat:
			depth++
			open = append(open, depth)
		case ')', ']', '}', parse.TEnd, parse.TUntil:
			depth = open[len(open)-1] - 1
			open = open[:max(1, len(open)-1)]
		case '-', '#', '^', parse.TNot, parse.T2Comma: // These operators associate to the right.
			depth++
		case ',', '=', parse.TAnd, parse.TOr, parse.TThen:
			depth = open[len(open)-1]
		}
	}
}

// code is a compiled function.
type code struct {
	parameters []*variable
	slots      int // for parameters and local variables
	frameBytes int // memory of one call
	body       statement
}

// variable is a local variable.
type variable struct {
	name string
	slot int
	// isCaptured means that the slot holds a [cell]. It is known only once the variable's scope has been compiled.
	isCaptured bool
}

// declare creates a new instance of the variable.
func (v *variable) declare(m *Machine, value Value) {
	if v.isCaptured {
		m.spend(operatorSteps)
		m.allocate(valueBytes)
		value = &cell{value: value}
	}
	m.stack[m.base+v.slot] = value
}

func (v *variable) load(m *Machine) Value {
	if v.isCaptured {
		return v.cell(m).value
	}
	return m.stack[m.base+v.slot]
}

func (v *variable) store(m *Machine, value Value) {
	if v.isCaptured {
		v.cell(m).value = value
	} else {
		m.stack[m.base+v.slot] = value
	}
}

func (v *variable) cell(m *Machine) *cell { return m.stack[m.base+v.slot].(*cell) }

// compiler compiles one function. The closures that it returns must not refer to it or to the syntax tree, which are much
// larger than they are.
type compiler struct {
	script *Script
	parent *compiler

	scope    []*variable
	slots    int
	upvalues []*variable
	captures []func(*Machine) *cell // find the upvalues in the parent's frame

	isVariadic  bool
	usesVarargs bool
	loops       int // around the current node
	line        int
	depth       int // of the current node in the whole script
	deepest     int
}

func (c *compiler) reject(message string) {
	panic(abort{fmt.Errorf("%s:%d: %s", c.script.name, c.line, message)})
}

// enter must be called for each node, and be followed by [compiler.leave].
func (c *compiler) enter(node ast.PositionHolder) {
	c.script.nodes++
	c.line = max(c.line, node.Line())
	c.depth++
	c.deepest = max(c.deepest, c.depth)
	checkNesting(c.depth)
}

func (c *compiler) leave() { c.depth-- }

func (c *compiler) function(parameters *ast.ParList, body []ast.Stmt) *code {
	const callLevels = 4 // the Go frames of a call itself

	c.script.nodes += 2
	c.isVariadic = parameters.HasVargs
	c.deepest = c.depth
	compiled := &code{parameters: c.declare(parameters.Names...)}

	if c.isVariadic && c.parent != nil {
		compiled.body = c.blockWithArg(body)
	} else {
		compiled.body = c.block(body)
	}

	compiled.slots = c.slots
	compiled.frameBytes = (c.deepest-c.depth+callLevels)*levelBytes + c.slots*valueBytes
	return compiled
}

// blockWithArg compiles the body of a variadic function. Unless that uses "...", its extra arguments are in the table arg.
func (c *compiler) blockWithArg(nodes []ast.Stmt) statement {
	arg := c.declare("arg")[0]
	body := c.block(nodes)
	needsTable := !c.usesVarargs

	return func(m *Machine) flow {
		arg.declare(m, nil)
		if needsTable {
			m.allocate(tableBytes(m.varargs, 1))
			values := slices.Clone(m.stack[m.base-m.varargs : m.base])
			arg.store(m, &Table{array: values, entries: []entry{{"n", float64(m.varargs)}}})
		}
		return body(m)
	}
}

// declare adds variables to the scope.
func (c *compiler) declare(names ...string) []*variable {
	for _, name := range names {
		c.scope = append(c.scope, &variable{name: name, slot: len(c.scope)})
	}
	if len(c.scope) > maxLocals {
		c.reject("function has more than 200 local variables")
	}

	c.script.nodes += len(names)
	c.slots = max(c.slots, len(c.scope))
	return slices.Clone(c.scope[len(c.scope)-len(names):])
}

// endScope removes all but the first size variables.
func (c *compiler) endScope(size int) { c.scope = c.scope[:size] }

// findLocal returns a variable of this function, or nil.
func (c *compiler) findLocal(name string) *variable {
	for _, v := range slices.Backward(c.scope) {
		if v.name == name {
			return v
		}
	}
	return nil
}

// findUpvalue returns the index of a variable of an enclosing function, or -1 if the name is global.
func (c *compiler) findUpvalue(name string) int {
	index := slices.IndexFunc(c.upvalues, func(v *variable) bool { return v.name == name })
	if index >= 0 || c.parent == nil {
		return index
	}

	if v := c.parent.findLocal(name); v != nil {
		v.isCaptured = true
		return c.addUpvalue(v, v.cell)
	}
	if outer := c.parent.findUpvalue(name); outer >= 0 {
		return c.addUpvalue(c.parent.upvalues[outer], func(m *Machine) *cell { return m.function.upvalues[outer] })
	}
	return -1
}

func (c *compiler) addUpvalue(v *variable, capture func(*Machine) *cell) (index int) {
	if len(c.upvalues) == maxUpvalues {
		c.reject("function has more than 60 upvalues")
	}

	c.script.nodes++
	c.upvalues = append(c.upvalues, v)
	c.captures = append(c.captures, capture)
	return len(c.upvalues) - 1
}
