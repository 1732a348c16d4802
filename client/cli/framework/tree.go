package framework

// Tree holds a program's commands. Parsing stores flags and operands in them, so a tree serves one command line.
type Tree struct {
	OriginalForms *OriginalForms // may be nil
	Sections      []Section
}

// Section is a heading in the root's help, with the commands or groups under it.
type Section struct {
	Title    string
	Commands []Command
	Groups   []Group
}

// Group is a command that only has subcommands.
type Group struct {
	Name, Short string
	SuggestFor  string // separated by spaces
	Commands    []Command
}
