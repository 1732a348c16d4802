package trials

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strconv"
)

// reader reads the writers' keys and checks each result against the writes acknowledged before the read started.
type reader struct {
	*worker
	writers []writer
}

func (r *reader) step(ctx context.Context) error {
	key, lower, upper := r.writers[rand.IntN(len(r.writers))].sample()
	out, err := r.retry(ctx, get(key), http.StatusNotFound)
	if err != nil {
		return err
	}
	r.recordSuccess()
	value := -1
	if out.Status != http.StatusNotFound {
		if value, err = strconv.Atoi(string(out.Body)); err != nil {
			return fmt.Errorf("%s holds %q, which was never written", key, out.Body)
		}
	}
	switch maxValue := upper(); {
	case value < lower:
		r.stale = append(r.stale, fmt.Sprintf("%s: value %d was acknowledged before the read, which returned %d (-1: nothing)",
			key, lower, value))
	case value > maxValue:
		r.stale = append(r.stale, fmt.Sprintf("%s: the read returned %d, but the highest value written was %d",
			key, value, maxValue))
	}
	return nil
}
