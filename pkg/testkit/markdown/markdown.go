// Package markdown extracts the fenced code blocks of the documentation, so that tests can run them. Shell scripts use
// deploy/test/markdown.sh instead.
//
// The package may import no other package of this project.
package markdown

import (
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var fencedBlock = regexp.MustCompile("(?ms)^( *)```(\\w*)\n(.*?)^ *```$")

// Block is a fenced code block.
type Block struct {
	Language string // such as "sh"; may be empty
	Text     string // its lines, without the indentation of an enclosing list item
	Offset   int    // position of the opening fence's line in the page, in bytes
}

// Blocks returns the code blocks of a page, in order.
func Blocks(page string) (blocks []Block) {
	for _, match := range fencedBlock.FindAllStringSubmatchIndex(page, -1) {
		group := func(i int) string { return page[match[2*i]:match[2*i+1]] }
		indentation, language, body := group(1), group(2), group(3)

		var text strings.Builder
		for line := range strings.Lines(body) {
			text.WriteString(strings.TrimPrefix(line, indentation))
		}
		blocks = append(blocks, Block{Language: language, Text: text.String(), Offset: match[0]})
	}
	return blocks
}

// Containing returns the texts of the blocks that contain substring. It fails the test if there are none.
func Containing(tb testing.TB, page, substring string) (texts []string) {
	tb.Helper()
	for _, block := range Blocks(page) {
		if strings.Contains(block.Text, substring) {
			texts = append(texts, block.Text)
		}
	}

	require.NotEmpty(tb, texts, "no code block contains %q", substring)
	return texts
}

// Section returns the text between a heading below the page's title and the next heading. It fails the test if the
// heading is missing.
func Section(tb testing.TB, page, heading string) string {
	tb.Helper()
	_, section, found := strings.Cut(page, "## "+heading+"\n")
	require.True(tb, found, "the page has no heading %q", heading)

	section, _, _ = strings.Cut(section, "\n##")
	return section
}

// Prose returns a page without its code blocks.
func Prose(page string) string { return fencedBlock.ReplaceAllString(page, "") }
