// Package lua runs Lua 5.1 scripts within limits of work and memory. It provides the base functions and the libraries
// string, table, math, bit, cjson, cmsgpack and struct, but no coroutines, files, environments or weak tables.
//
// It takes only the parser from gopher-lua, whose compiler and libraries compute wrong values (see ARCHITECTURE.md). Each
// node of the syntax tree becomes a Go closure, as in Feeley and Lapalme, "Using closures for code generation" (1987), so
// there are no registers or jumps to get wrong.
//
// [Compile] a script and create an [Environment] once. Then use a new [Machine] for each run. The package imports nothing
// else from this project.
package lua

import (
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
)

// A script cannot catch these errors.
var (
	// ErrMemory reports that a script's values and calls exceed [Options.Memory].
	ErrMemory = errors.New("script out of memory")
	// ErrTooDeep reports a script, a pattern or a decoder's input with more than 1,000 levels of nesting.
	ErrTooDeep = errors.New("nested too deeply")
)

// maxNesting is the limit of [ErrTooDeep].
const maxNesting = 1000

// UnsupportedError names a feature that a script used, and that is missing here. A script cannot catch it.
type UnsupportedError string

// Error implements error.
func (e UnsupportedError) Error() string { return string(e) + " is not supported" }

// Error is an error that a script raised.
type Error struct {
	Value Value
	Line  int
}

// Error implements error.
func (e *Error) Error() string { return describe(e.Value) }

// abort is the panic that ends a script, whatever protected calls are in progress.
type abort struct{ err error }

// Fields describes a read-only table. Besides a [Value], a field may be another Fields, or a func(Call).
type Fields map[string]any

func (f Fields) table() *Table {
	t := &Table{isReadOnly: true}
	for _, name := range slices.Sorted(maps.Keys(f)) {
		switch field := f[name].(type) {
		case Fields:
			t.add(name, field.table())
		case func(Call):
			t.add(name, &Function{name: name, native: field})
		default:
			t.add(name, field)
		}
	}
	return t
}

// Unsupported returns a function that ends the script with an [UnsupportedError].
func Unsupported(name string) func(Call) {
	return func(c Call) { c.Abort(UnsupportedError(name)) }
}

// Environment holds the global variables. It is immutable, so no script can affect another, and safe for concurrent use.
type Environment struct {
	globals    *Table
	stringMeta *Table
}

// NewEnvironment returns the standard libraries, with the given additions and replacements.
func NewEnvironment(extra Fields) *Environment {
	fields := baseLibrary()
	maps.Copy(fields, extra)

	globals := fields.table()
	globals.meta = Fields{"__index": rejectGlobal}.table()
	return &Environment{globals: globals, stringMeta: Fields{"__index": globals.Get("string")}.table()}
}

// Options configures a [Machine].
type Options struct {
	// Memory limits the bytes of the script's live values and its call stack, to within an eighth. At most 256 MiB are used.
	Memory int64
	// Seed determines the results of math.random, until the script calls math.randomseed.
	Seed [2]uint64
	Host any // the result of [Call.Host]
	// Spend receives the steps of work since its last call, about every millisecond and at the end. An error ends the
	// script, even inside a library function or a protected call. It must not be nil.
	Spend func(steps int64) error
}

// maxMemory keeps the call stack below Go's own limit, and sums of sizes within 32 bits.
const maxMemory = 256 << 20

// Machine runs one script, once. It is not safe for concurrent use.
type Machine struct {
	frame
	stack   []Value // local variables, arguments, results and intermediate values
	callers []int   // the line of each call in progress, or 0 if a native function made it

	name       string // of the script
	host       any
	globals    Table
	stringMeta *Table
	onSpend    func(steps int64) error
	unreported int64 // steps that onSpend has not received
	memory     memory
	random     random
	json       jsonSettings
}

// NewMachine returns a machine whose global variables are those of e.
func (e *Environment) NewMachine(o Options) *Machine {
	limit := int(min(o.Memory, maxMemory))
	m := &Machine{
		stack:      make([]Value, 0, 32),
		host:       o.Host,
		onSpend:    o.Spend,
		globals:    *e.globals,
		stringMeta: e.stringMeta,
		memory:     memory{limit: limit, budget: limit},
		random:     random{unseeded: *rand.NewPCG(o.Seed[0], o.Seed[1])},
		json:       defaultJSONSettings,
	}
	m.globals.entries = slices.Clone(m.globals.entries)
	m.setGlobal("_G", &m.globals)
	return m
}

// SetStrings sets a global variable to a list. The variable must exist in the environment.
func (m *Machine) SetStrings(name string, texts []string) {
	list := &Table{array: make([]Value, len(texts))}
	for i, text := range texts {
		list.array[i] = text
	}
	m.setGlobal(name, list)
}

func (m *Machine) setGlobal(name string, v Value) { m.globals.entries[m.globals.find(name)].value = v }

// Run runs s and returns its first result. The error is an [*Error], an [UnsupportedError], one of this package's
// sentinels, an error of [Options.Spend], or the argument of [Call.Abort].
func (m *Machine) Run(s *Script) (Value, error) {
	m.name = s.name
	m.push(&Function{code: s.main})

	raised, aborted := try(func() { m.call(0) })
	if err := m.flushSteps(); aborted == nil {
		aborted = err
	}

	switch {
	case aborted != nil:
		return nil, aborted
	case raised != nil:
		return nil, raised
	}
	return m.popFirst(0), nil
}

// try calls f, and returns the error with which it panicked, if any.
func try(f func()) (raised *Error, aborted error) {
	defer func() {
		switch v := recover().(type) {
		case nil:
		case *Error:
			raised = v
		case abort:
			aborted = v.err
		default:
			panic(v)
		}
	}()

	f()
	return nil, nil
}

func checkNesting(depth int) {
	if depth > maxNesting {
		panic(abort{ErrTooDeep})
	}
}
