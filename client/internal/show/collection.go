package show

import (
	"fmt"
	"io"
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
)

// Collection prints the summary of a Redis collection, and a table of its first elements.
func Collection(w io.Writer, p *collection.Preview) error {
	var text strings.Builder
	fmt.Fprintln(&text, p.Summary.String())

	if len(p.Rows) > 0 {
		var header []string
		for _, column := range p.Columns {
			header = append(header, strings.ToUpper(column))
		}

		t := newTable(&text, header...)
		for _, row := range p.Rows {
			var cells []string
			for _, cell := range row {
				cells = append(cells, excerptText(cell))
			}
			t.row(cells...)
		}
		_ = t.flush() // In-memory writes cannot fail.
	}

	if p.HasMore() {
		fmt.Fprintf(&text, "… and %d more: use a Redis client to read all elements\n", p.Length-len(p.Rows))
	}
	_, err := io.WriteString(w, text.String())
	return err
}

func excerptText(e collection.Excerpt) string {
	if e.Truncated {
		return fmt.Sprintf("%s… (%d bytes)", quoteIfAmbiguous(e.Text), e.Size)
	}
	return quoteIfAmbiguous(e.Text)
}

// quoteIfAmbiguous quotes text that one line cannot show as it is, such as binary data or text with a newline.
func quoteIfAmbiguous(text string) string {
	if text == "" || text[0] == '"' || oneLine(text) != text {
		return strconv.Quote(text)
	}
	return text
}

// CollectionJSON is like [Collection], but prints an object in which each element has a member for each column.
func CollectionJSON(w io.Writer, key string, revision kv.Revision, p *collection.Preview) error {
	elements := make([]map[string]any, len(p.Rows))
	for i, row := range p.Rows {
		elements[i] = map[string]any{}
		for column, cell := range row {
			elements[i][p.Columns[column]] = excerptJSON(cell)
		}
	}

	return JSON(w, struct {
		Key string `json:"key"`
		collection.Summary
		Revision kv.Revision      `json:"revision"`
		Elements []map[string]any `json:"elements"`
		More     bool             `json:"more"`
	}{kv.KeyText(key), p.Summary, revision, elements, p.HasMore()})
}

// excerptJSON returns an object for a shortened text, so that a script cannot mistake it for the whole.
func excerptJSON(e collection.Excerpt) any {
	if e.Truncated {
		return map[string]any{"beginning": Value(e.Text), "size": e.Size}
	}
	return Value(e.Text)
}
