package cli

import (
	"context"
	"math"
	"time"

	"github.com/spf13/pflag"
)

// command is a leaf of the command tree. Its fields hold its own flags and operands.
type command interface {
	// spec describes the command, and must have no side effects. It is called again once the command line has been
	// validated, so route and printsSecret may depend on flags and operands.
	spec() spec
	run(context.Context, session) error
}

// spec holds a command's help, its syntax, and what it needs in order to run. Only use and short are required.
type spec struct {
	use, short, long, example string
	aliases, suggestFor       string // separated by spaces

	minArgs, maxArgs int                  // the number of operands; a maxArgs of 0 means minArgs
	runsProgram      bool                 // a program and its arguments follow "--"
	name             *string              // receives the only operand, which must not be empty
	mapName          *string              // adds --map and receives its value, or else the login file's map
	flags            func(*pflag.FlagSet) // adds the other flags
	unusedFlags      string               // global flags that would have no effect, separated by spaces
	hasWideOutput    bool                 // -o wide is valid

	check     func(commandLine) error // validates the flags and operands, and stores the operands
	checkLast func(commandLine) error // like check, but repeated flags and an invalid --login are reported first

	route        route
	timeout      time.Duration // the default of --timeout; 0 means defaultTimeout
	failureCode  int           // the exit code of errors that have no other one; 0 means 1
	printsSecret bool          // standard output must be private

	// reportsClosedOutput turns SIGPIPE into a write error, so that the command can still report what it has changed.
	reportsClosedOutput bool
}

// unlimitedArgs is the maxArgs of commands whose check limits the operands.
const unlimitedArgs = math.MaxInt

// connectionFlags are the unusedFlags of commands that work offline.
const connectionFlags = "monitor secret-file user password-file ca-file"

// route selects the processes to which a command sends its requests.
type route int

const (
	// toMonitors is for admin requests, which a node could only forward.
	toMonitors route = iota
	// toAny falls back to the nodes while no monitor is reachable.
	toAny
	// toLocalNode is like toAny, but tries this machine's node first, because the result describes the responder.
	toLocalNode
	// noLogin is for commands that need no cluster, or that find it through a token or this machine's settings.
	noLogin
)

// commandLine is the input of a command's validation, apart from the values of its own flags.
type commandLine struct {
	operands []string
	program  []string        // the words after "--", if the command runs a program
	changed  map[string]bool // the flags on the command line
	json     bool            // -o json
}

// operand returns the first operand, or "" if there is none.
func (l commandLine) operand() string {
	if len(l.operands) == 0 {
		return ""
	}
	return l.operands[0]
}
