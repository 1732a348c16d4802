package kv

import "context"

// MemoryQuota limits the memory that a server may use for the pages of one response.
type MemoryQuota interface {
	// Charge charges page to the quota and returns 0 if it fits. Otherwise it returns the number of bytes to wait for.
	Charge(page *RangeResult) (shortfall int64)
	// Await blocks until the given number of bytes is available. An error aborts the read.
	Await(ctx context.Context, bytes int64) error
}

// ReadWithQuota reads a range and charges each page to quota. A page that does not fit is discarded and read again
// after waiting, because retaining it would pin overwritten values in memory without accounting for them.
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
