package httpapi

import (
	"context"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/web"
)

// pageRoom charges the page that a request is sending, and releases what the request held for the page before. It
// implements [kv.Room].
type pageRoom struct {
	charge *web.RequestCharge
	extra  int64       // the bytes that the request needs besides the page
	out    *jsonWriter // of the answer; nil until that is begun
}

// read reads a range. Each page is charged when it is read, with so many extra bytes.
func (e *exchange) read(ctx context.Context, read kv.Read, q *kv.RangeRequest, extra int64) (*kv.RangeResult, error) {
	e.room = pageRoom{charge: e.charge, extra: extra}
	return kv.ReadWithin(ctx, &e.room, read, q)
}

// beginJSON returns the writer for the answer.
func (e *exchange) beginJSON() *jsonWriter {
	e.room.out = newJSONWriter(e.w, &e.chunk)
	return e.room.out
}

// Charge implements [kv.Room]. Entries from this process are not copied, but a slow client keeps them in memory after they
// were overwritten. A page from another process has a charge of its own.
func (p *pageRoom) Charge(page *kv.RangeResult) (lacking int64) {
	needed := p.extra
	if page.Free == nil {
		for _, entry := range page.Entries {
			needed += int64(entry.Size())
		}
	}
	p.charge.ShrinkTo(quota.Bytes, needed)
	if p.charge.TryAdd(quota.Bytes, needed-p.charge.Held(quota.Bytes)) != nil {
		return needed
	}
	return 0
}

// Await implements [kv.Room]. It first gives up what the request holds, which other requests may be waiting for.
func (p *pageRoom) Await(ctx context.Context, bytes int64) error {
	if p.out != nil {
		p.out.giveBack()
	}
	p.charge.ShrinkTo(quota.Bytes, 0)
	return p.charge.Hold(ctx, bytes)
}
