package main

import (
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
)

// This file prints the help. Its texts are in help_pages.go.

// helpGroup is a heading of "help all", with its actions.
type helpGroup struct {
	title string
	pages []helpPage
}

// helpPage is the help of one action. Each line of text, options and examples begins with a newline, so that they can
// be joined.
type helpPage struct {
	usage    string // the action's name and its operand, up to 19 columns
	summary  string // one line for lists, up to 57 columns
	text     string // what else the user must know; it may be empty
	options  string // an entry for each option in the action's row
	examples string // a test parses them
}

func (p helpPage) name() string {
	name, _, _ := strings.Cut(p.usage, " ")
	return name
}

// listLine returns the action's line in a list. The completion of shells reads the actions from these lines.
func (p helpPage) listLine() string { return fmt.Sprintf("  -%-19s %s\n", p.usage, p.summary) }

// String returns the text of "help ACTION".
func (p helpPage) String() string {
	text := "client " + p.usage + "\n  " + p.summary + "\n"
	if p.text != "" {
		text += p.text + "\n"
	}
	if p.options != "" {
		text += "\noptions" + p.options + "\n"
	}
	return text + "\nexample" + p.examples + "\n\n" + helpPagePointer
}

// pageOf returns the help of the action with that name. A test checks that each action has one.
func pageOf(name string) helpPage {
	for _, group := range helpGroups {
		for _, page := range group.pages {
			if page.name() == name {
				return page
			}
		}
	}
	return helpPage{usage: name}
}

// printHelp prints the help on a topic: "", "all", or an action. It returns [flag.ErrHelp] if it knows the topic.
func printHelp(w io.Writer, topic string) error {
	switch act := actionNamed(topic); {
	case act != nil:
		fmt.Fprint(w, pageOf(act.name))
	case topic == "":
		fmt.Fprint(w, shortHelp())
	case topic == "all":
		fmt.Fprint(w, fullHelp())
	default:
		return fmt.Errorf("there is no action %q: client help all lists them", topic)
	}
	return flag.ErrHelp
}

// shortHelp returns the text of "help".
func shortHelp() string {
	var text strings.Builder
	for _, name := range commonActions {
		text.WriteString(pageOf(name).listLine())
	}
	return helpIntroduction + "\n" + text.String() + "\n" + helpPointers
}

// fullHelp returns the text of "help all". It names every flag, because the completion of shells offers those that it
// finds there.
func fullHelp() string {
	const optionsPerLine = 4
	var text strings.Builder
	for _, group := range helpGroups {
		text.WriteString("\n" + group.title + "\n")
		for _, page := range group.pages {
			text.WriteString(page.listLine())
			for options := range slices.Chunk(strings.Fields(actionNamed(page.name()).options), optionsPerLine) {
				fmt.Fprintf(&text, "%25s-%s\n", "", strings.Join(options, " -"))
			}
		}
	}
	return helpIntroduction + text.String() + "\n" + helpGeneralOptions
}

func isHelpFlag(word string) bool {
	return slices.Contains([]string{"-help", "--help", "-h", "--h"}, word)
}

// helpTopic reports whether the words ask for help, and on what. [asFlags] must have rewritten them.
//
// Package flag would take -help in "-backup -help" for the file, and refuse "-help -backup" or ignore its second word.
// So -help counts in the place of an action's operand too. In the place of an option's value, it is that value.
func helpTopic(fs *flag.FlagSet, words []string) (topic string, asked bool) {
	for i := 0; i < len(words) && words[i] != "--"; i++ {
		name, _, hasValue := strings.Cut(strings.TrimLeft(words[i], "-"), "=")
		f, isAction := fs.Lookup(name), actionNamed(name) != nil
		switch {
		case isHelpFlag(words[i]):
			asked = true
		case topic == "" && (isAction || f == nil):
			topic = name
		}
		helpFollows := i+1 < len(words) && isHelpFlag(words[i+1])
		if f != nil && !hasValue && !isBoolFlag(f) && (!isAction || !helpFollows) {
			i++ // Skip the flag's value.
		}
	}
	return topic, asked
}
