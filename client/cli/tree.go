package cli

// commandTree holds a program's commands. Parsing stores flags and operands in them, so a tree serves one command line.
type commandTree struct {
	originalForms *originalForms // may be nil
	sections      []section
}

// section is a heading in the root's help, with the commands or groups under it.
type section struct {
	title    string
	commands []command
	groups   []group
}

// group is a command that only has subcommands.
type group struct {
	name, short string
	suggestFor  string // separated by spaces
	commands    []command
}
