package main

import (
	"context"
	"fmt"

	"understudy.example/deploy/test/bench/internal/rival"
	"understudy.example/deploy/test/bench/internal/trials"
)

// openRival starts another store in dir and completes the options. Its writers use neither preconditions nor
// idempotency keys, which not all stores support.
func (p *plan) openRival(ctx context.Context, dir string) (trials.Cluster, func(), error) {
	r, err := rival.Start(ctx, p.path, dir)
	if err != nil {
		return nil, nil, err
	}
	readyCtx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	if err := r.WaitReady(readyCtx); err != nil {
		r.Close()
		return nil, nil, fmt.Errorf("%s is not ready: %w", p.path, err)
	}
	p.Open = r.Open
	return r, r.Close, nil
}
