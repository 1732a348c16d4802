package migrate

import (
	"context"
	"fmt"

	"understudy.example/pkg/protocol"
)

// progress tracks a pass over one database.
type progress struct {
	report             func(text string)
	title              string
	keys, total, bytes int64
}

// scan is like the scan of s, but starts a new pass over about total keys.
func (p *progress) scan(ctx context.Context, s source, verb string, total int64, visit batchFunc) error {
	*p = progress{report: p.report, title: fmt.Sprintf("%s database %d", verb, s.selectedDatabase()), total: total}
	return s.scan(ctx, func(names []string) error {
		err := visit(ctx, names)
		p.keys += int64(len(names))
		return err
	})
}

// addPages counts the keys' current pages.
func (p *progress) addPages(keys []*key) {
	for _, k := range keys {
		for _, e := range k.page {
			p.bytes += int64(e.size())
		}
		if k.groupPage != nil {
			p.bytes += int64(k.groupPage.storedBytes())
		}
	}
	p.report(fmt.Sprintf("%s: %d of %d keys, %s", p.title, p.keys, max(p.keys, p.total), protocol.FormatSize(p.bytes)))
}
