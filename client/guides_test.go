package main

import (
	"flag"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	// These find the words after "understudy", up to what a shell would not pass on. A command in a block may follow
	// a prompt, another command, the times of cron, or the directory in a unit.
	commandInBlock    = regexp.MustCompile(`(?m)(?:^|[$|;&*] |/usr/bin/)understudy ((?:'[^'\n]*'|"[^"\n]*"|[^|;>#)\n])+)`)
	commandInSentence = regexp.MustCompile("[`(|] ?understudy ([^|>`)\n]+)")

	quotedWord = regexp.MustCompile(`'([^']*)'|"([^"]*)"|(\S+)`)
)

// The guides are run in deploy/test/e2e. This test also covers the blocks that cannot run there, and all sentences.
func TestTheCommandsOfTheDocumentationParse(t *testing.T) {
	// go test discards a cached result only for files whose names begin with the module's directory.
	module, err := os.Getwd()
	require.NoError(t, err)
	pages, err := os.ReadDir(module + "/../docs")
	require.NoError(t, err)
	checked := 0
	for _, page := range pages {
		if filepath.Ext(page.Name()) != ".md" {
			continue
		}
		text, err := os.ReadFile(module + "/../docs/" + page.Name())
		require.NoError(t, err)
		for i, part := range strings.Split(string(text), "```") {
			inBlock, pattern := i%2 == 1, commandInSentence
			if inBlock {
				pattern = commandInBlock
			}
			for _, command := range pattern.FindAllStringSubmatch(part, -1) {
				var words []string
				for _, word := range quotedWord.FindAllStringSubmatch(command[1], -1) {
					words = append(words, word[1]+word[2]+word[3])
				}
				_, err := parseArgs(words, func(string) string { return "" }, io.Discard)
				if err != nil && (inBlock || !namesAction(words)) {
					require.ErrorIs(t, err, flag.ErrHelp, "%s: understudy %s", page.Name(), command[1])
				}
				checked++
			}
		}
	}
	require.Greater(t, checked, 100, "the patterns no longer find the commands")
}

// namesAction reports whether the words are an action and some of its options, without values. A sentence may name an
// action in this way.
func namesAction(words []string) bool {
	act := actionNamed(strings.TrimPrefix(words[0], "-"))
	return act != nil && !slices.ContainsFunc(words[1:], func(word string) bool {
		option, isFlag := strings.CutPrefix(word, "-")
		return !isFlag || !slices.Contains(actionsWithOption(option), act.name)
	})
}
