package framework

import (
	"context"
	"math"
	"time"

	"github.com/spf13/pflag"
)

// Command is a leaf of the command tree. Its fields hold its own flags and operands.
type Command interface {
	// Spec describes the command, and must have no side effects. It is called again once the command line has been
	// validated, so Route and PrintsSecret may depend on flags and operands.
	Spec() Spec
	// Run executes the command. Its error is printed, and determines the exit code.
	Run(context.Context, Session) error
}

// Spec holds a command's help, its syntax, and what it needs in order to run. Only Use and Short are required.
type Spec struct {
	Use, Short, Long, Example string
	Aliases, SuggestFor       string // separated by spaces

	MinArgs, MaxArgs int                  // the number of operands; a MaxArgs of 0 means MinArgs
	RunsProgram      bool                 // a program and its arguments follow "--"
	Name             *string              // receives the only operand, which must not be empty
	MapName          *string              // adds --map and receives its value, or else the login file's map
	Flags            func(*pflag.FlagSet) // adds the other flags
	UnusedFlags      string               // global flags that would have no effect, separated by spaces
	HasWideOutput    bool                 // -o wide is valid

	Check     func(CommandLine) error // validates the flags and operands, and stores the operands
	CheckLast func(CommandLine) error // like Check, but repeated flags and an invalid --login are reported first

	Route        Route
	Timeout      time.Duration // the default of --timeout; 0 means DefaultTimeout
	FailureCode  int           // the exit code of errors that have no other one; 0 means 1
	PrintsSecret bool          // standard output must be private

	// ReportsClosedOutput turns SIGPIPE into a write error, so that the command can still report what it has changed.
	ReportsClosedOutput bool
}

// UnlimitedArgs is the MaxArgs of commands whose Check limits the operands.
const UnlimitedArgs = math.MaxInt

// ConnectionFlags are the UnusedFlags of commands that work offline.
const ConnectionFlags = "monitor secret-file user password-file ca-file"

// Route selects the processes to which a command sends its requests.
type Route int

const (
	// ToMonitors is for admin requests, which a node could only forward.
	ToMonitors Route = iota
	// ToAny falls back to the nodes while no monitor is reachable.
	ToAny
	// ToLocalNode is like ToAny, but tries this machine's node first, because the result describes the responder.
	ToLocalNode
	// NoLogin is for commands that need no cluster, or that find it through a token or this machine's settings.
	NoLogin
)

// CommandLine is the input of a command's validation, apart from the values of its own flags.
type CommandLine struct {
	Operands []string
	Program  []string        // the words after "--", if the command runs a program
	Changed  map[string]bool // the flags on the command line
	JSON     bool            // -o json
}

// Operand returns the first operand, or "" if there is none.
func (l CommandLine) Operand() string {
	if len(l.Operands) == 0 {
		return ""
	}
	return l.Operands[0]
}
