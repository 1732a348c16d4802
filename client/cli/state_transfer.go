package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"time"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
)

const (
	// transferRetryDelay is the delay before a broken transfer is restarted.
	transferRetryDelay = 50 * time.Millisecond
	// transferGCPercent limits the garbage of a transfer, which often runs on a node's machine. The largest values need
	// 35 MiB of buffers, which the default would double.
	transferGCPercent = 25
)

// errTransferBroken marks a read of a map that failed after it had begun. Whatever the cause, a new read may succeed, so
// its code reports an unavailable cluster.
var errTransferBroken = problem.Errorf(problem.NoPrimary, "the transfer broke off")

// brokenTransferError wraps cause in [errTransferBroken].
func brokenTransferError(cause error) error { return fmt.Errorf("%w: %w", errTransferBroken, cause) }

// printState prints a whole map, for -update and -get-state. transfer must add all entries of one revision to out.
//
// While nothing has been printed, a transfer that fails with [errTransferBroken] is restarted, for up to --timeout after
// the first failure. Later it cannot be, because the output would mix two revisions. The JSON object is then left open,
// so that no parser mistakes it for the whole map.
func printState(ctx context.Context, s framework.Session, transfer func(out *show.State) error) error {
	previous := debug.SetGCPercent(transferGCPercent)
	defer debug.SetGCPercent(previous)

	var firstFailure time.Time
	for {
		out := show.NewState(s.Stdout)
		err := transfer(out)
		if err == nil {
			err = out.End(ctx)
		}

		switch {
		case err == nil:
			return nil
		case out.IsStreaming():
			return fmt.Errorf("the output is incomplete: %w", cmp.Or(context.Cause(ctx), err))
		case !errors.Is(err, errTransferBroken):
			return err
		case firstFailure.IsZero():
			firstFailure = time.Now()
		case time.Since(firstFailure) >= s.Timeout:
			return err
		}

		if wake.Sleep(ctx, transferRetryDelay) != nil {
			return context.Cause(ctx)
		}
	}
}
