package httpapi

import (
	"context"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// pageQuota implements [kv.MemoryQuota]. It charges the page being sent and releases the charge for the previous one.
type pageQuota struct {
	charge *httpx.RequestCharge
}

// read reads a range, charging each page as it is read.
func (e *exchange) read(ctx context.Context, read kv.Read, q *kv.RangeRequest) (*kv.RangeResult, error) {
	q.ReportExpiring = e.r.Header[wire.HeaderReportExpiring] != nil
	e.pages = pageQuota{charge: e.charge}
	return kv.ReadWithQuota(ctx, &e.pages, read, q)
}

// Charge implements [kv.MemoryQuota]. Local entries are not copied, but a slow client pins them in memory after they are
// overwritten. A page from another process carries its own charge.
func (p *pageQuota) Charge(page *kv.RangeResult) (shortfall int64) {
	var needed int64
	if page.Free == nil {
		for _, entry := range page.Entries {
			needed += int64(entry.Size())
		}
	}
	p.charge.ShrinkTo(quota.Bytes, needed)
	if p.charge.TryAdd(quota.Bytes, needed-p.charge.Amount(quota.Bytes)) != nil {
		return needed
	}
	return 0
}

// Await implements [kv.MemoryQuota]. It first releases the request's memory, which other requests may be waiting for.
func (p *pageQuota) Await(ctx context.Context, bytes int64) error {
	p.charge.ShrinkTo(quota.Bytes, 0)
	return p.charge.Resize(ctx, bytes)
}
