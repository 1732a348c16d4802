package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/wire"
)

// Copy gives the map named to the keys that the map named from has at one instant. It restores a backup that is never
// stored, so the target changes in one step. With replace, the target may exist, and its previous keys are deleted.
func (c Cluster) Copy(ctx context.Context, from, to string, replace bool) (Result, error) {
	var status wire.Cluster
	if err := c.Request(ctx, http.MethodGet, wire.PathClusterStatus, nil, &status); err != nil {
		return Result{}, err
	}
	if err := checkCopy(status, from, to, replace); err != nil {
		return Result{}, fmt.Errorf("%w (nothing was copied)", err)
	}

	// The restore reports the progress of both.
	source := c
	source.Progress = func(string, string, int, int) {}

	reader, writer := io.Pipe()
	saveCtx, stopSaving := context.WithCancel(ctx)
	var saver sync.WaitGroup
	var saveErr error
	saver.Go(func() {
		_, saveErr = source.Save(saveCtx, writer, from)
		_ = writer.CloseWithError(saveErr) // It never fails.
	})

	result, err := c.Restore(ctx, reader, Target{Map: to, From: from, Replace: replace, dropPrevious: true})
	stopSaving()
	_ = reader.Close()
	saver.Wait()

	if saveErr != nil && errors.Is(err, saveErr) {
		return Result{}, fmt.Errorf("%w (nothing was copied)", saveErr)
	}
	return result, err
}

// newRestoreID returns a random ID, which is not 0. That of a copy is even, because a stage stores nothing else from which a
// rerun could tell whether the previous keys are wanted.
func newRestoreID(forCopy bool) uint64 {
	if forCopy {
		return (rand.Uint64() | 2) &^ 1
	}
	return rand.Uint64() | 1
}

func isCopy(restoreID uint64) bool { return restoreID%2 == 0 }

// dropPrevious deletes the keys that the swap has moved to the stage.
func (s *stage) dropPrevious(ctx context.Context) error {
	if err := s.step(ctx, kv.StepRelease); err != nil {
		return fmt.Errorf("map %s has the new keys, but its previous ones still take memory: %w. Rerun the command", s.Name, err)
	}
	return nil
}

// checkCopy returns an error if a copy is bound to fail. The nodes would find that too, but only after the copy had taken
// the memory that other maps need.
func checkCopy(c wire.Cluster, from, to string, replace bool) error {
	source, exists := findMap(c, from)
	switch {
	case !exists:
		return protocol.NoSuchMapError(from)
	case !source.Serving:
		return problem.Errorf(problem.NoPrimary, "map %s has no serving primary: see understudy status", from)
	}

	size := source.Size.UncachedBytes()
	target, exists := findMap(c, to)
	switch limit := target.Size.MaxBytes; {
	case !exists:
		target.Members = source.Members // The monitors have yet to choose them.
	case !replace:
		return problem.Errorf(problem.StaleVersion,
			"map %[1]s already exists: to delete its keys, add --replace --yes %[1]s", to)
	case limit > 0 && size > limit:
		return problem.Errorf(problem.OutOfMemory,
			"map %s has %s, but the limit of map %s is %s: raise it with understudy map set %[3]s --limit SIZE",
			from, protocol.FormatSize(size), to, protocol.FormatSize(limit))
	}

	for _, n := range c.Nodes {
		if !slices.Contains(target.Members, n.Name) || n.Memory.Maps == 0 {
			continue
		}

		// The node's own figure would include what an interrupted copy has left, which this one deletes.
		needed, keys := size, int64(source.Size.Keys)
		for _, m := range c.Maps {
			if slices.Contains(m.Members, n.Name) && !m.Hidden {
				needed += m.Size.UncachedBytes()
				keys += int64(m.Size.Keys)
			}
		}
		if needed += store.Surcharge(keys, n.Memory.MaxSurcharge); needed > n.Memory.Maps {
			return problem.Errorf(problem.OutOfMemory, "the maps on %s would need %s during the copy, but their limit is %s: %s",
				n.Name, protocol.FormatSize(needed), protocol.FormatSize(n.Memory.Maps), n.Memory.Advice(n.Name))
		}
	}
	return nil
}

func findMap(c wire.Cluster, name string) (wire.MapStatus, bool) {
	for _, m := range c.Maps {
		if m.Name == name && !m.Hidden {
			return m, true
		}
	}
	return wire.MapStatus{}, false
}
