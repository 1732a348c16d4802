package kv

import "context"

// MemoryQuota is the memory that a server has for the pages of one answer.
type MemoryQuota interface {
	// Charge charges a page if it fits now, and returns 0. Otherwise it returns how many bytes to wait for.
	Charge(page *RangeResult) (shortfall int64)
	// Await waits until there is room for so many bytes. Its error ends the read.
	Await(ctx context.Context, bytes int64) error
}

// ReadWithQuota reads a range, and charges each of its pages to room. A page that does not fit is dropped, and read again
// after the wait. If it were kept meanwhile, its values would stay in memory without a charge after they were overwritten.
func ReadWithQuota(ctx context.Context, quota MemoryQuota, read Read, r *RangeRequest) (*RangeResult, error) {
	for {
		page, err := read(ctx, r)
		if err != nil {
			return nil, err
		}
		if shortfall := quota.Charge(page); shortfall > 0 {
			page.Close()
			if err := quota.Await(ctx, shortfall); err != nil {
				return nil, err
			}
			continue
		}
		if next := page.read; next != nil {
			page.read = func(ctx context.Context, r *RangeRequest) (*RangeResult, error) {
				return ReadWithQuota(ctx, quota, next, r)
			}
		}
		return page, nil
	}
}
