package markdown

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestBlocks_RemovesOnlyListIndentation(t *testing.T) {
	const page = "## One\n```\n  a\n```\n### Two\n1. Run:\n   ```sh\n   b\n\n     c\n   ```\n"

	require.Equal(t, []Block{{"", "  a\n", 7}, {"sh", "b\n\n  c\n", 35}}, Blocks(page))
	require.Equal(t, []string{"b\n\n  c\n"}, Containing(t, page, "c"))
	require.Len(t, Blocks(Section(t, page, "One")), 1)
	require.Equal(t, "## One\n\n### Two\n1. Run:\n\n", Prose(page))
}
