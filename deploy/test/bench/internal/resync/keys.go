package resync

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"

	"understudy.example/pkg/transport/wire"
)

// errStillCatchingUp is reported when the node timed out without any other error.
var errStillCatchingUp = errors.New("still catching up")

const (
	prefix = "resync/"
	// fillers is the number of concurrent requests that populate the cluster.
	fillers = 4
	// fillBytes is the approximate size of each such request.
	fillBytes = 1 << 20
	// MinValueBytes is the smallest value size that fits the key index and version.
	MinValueBytes = 32
)

// Keys tracks the map's keys and their expected values. Each key has a single writer.
type Keys struct {
	value     []byte   // padding after the key index and version
	version   []uint32 // last acknowledged version
	attempted []uint32 // last attempted version
}

// NewKeys returns enough keys to hold size bytes in values of the given size.
func NewKeys(size int64, value int) *Keys {
	n := max(1, size/int64(value))
	k := &Keys{value: make([]byte, value), version: make([]uint32, n), attempted: make([]uint32, n)}
	random := rand.New(rand.NewPCG(1, 2))
	for i := range k.value {
		k.value[i] = byte('a' + random.IntN(26))
	}
	return k
}

// Len returns the number of keys.
func (k *Keys) Len() int { return len(k.version) }

func keyName(i int) string { return fmt.Sprintf("%s%08d", prefix, i) }

// put writes the value of key i at version into buf, which must be as long as a value.
func (k *Keys) put(buf []byte, i int, version uint32) {
	n := copy(buf, k.value)
	header := strconv.AppendUint(append(strconv.AppendInt(nil, int64(i), 10), ' '), uint64(version), 10)
	copy(buf[:n], append(header, ' '))
}

// Fill writes every key once to the node at address.
func (k *Keys) Fill(ctx context.Context, address string) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	step := max(1, fillBytes/len(k.value))
	next := make(chan int)
	var workers sync.WaitGroup
	for range fillers {
		workers.Go(func() {
			for from := range next {
				if err := k.fill(ctx, address, from, min(from+step, k.Len())); err != nil {
					cancel(fmt.Errorf("fill the cluster: %w", err))
				}
			}
		})
	}
	for from := 0; from < k.Len() && ctx.Err() == nil; from += step {
		next <- from
	}
	close(next)
	workers.Wait()
	return context.Cause(ctx)
}

func (k *Keys) fill(ctx context.Context, address string, from, to int) error {
	patch := make(map[string]string, to-from)
	buf := make([]byte, len(k.value))
	for i := from; i < to; i++ {
		k.put(buf, i, 0)
		patch[keyName(i)] = string(buf)
	}
	body, err := json.Marshal(patch)
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPatch, "http://"+address+"/v1/state", bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Prefer", "return=minimal")
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusNoContent {
		text, _ := io.ReadAll(io.LimitReader(res.Body, 4<<10)) // the status alone is sufficient
		return fmt.Errorf("%s: %s", res.Status, text)
	}
	return nil
}

// maxMismatches limits the number of mismatches reported.
const maxMismatches = 5

// Check reads all keys from one node's replica and compares them with the acknowledged writes. No write may be in
// flight.
func (k *Keys) Check(ctx context.Context, address string) (mismatches []string, err error) {
	next, after := 0, ""
	for {
		page, err := readPage(ctx, address, after)
		if err != nil {
			return mismatches, err
		}
		for _, it := range page.Items {
			for next < k.Len() && keyName(next) < it.Key {
				mismatches = appendMismatch(mismatches, keyName(next)+" is missing")
				next++
			}
			if next >= k.Len() || keyName(next) != it.Key {
				mismatches = appendMismatch(mismatches, it.Key+" was never written")
				continue
			}
			if reason := k.compare(next, it); reason != "" {
				mismatches = appendMismatch(mismatches, it.Key+" "+reason)
			}
			next++
		}
		after = page.Next
		if after == "" {
			for ; next < k.Len(); next++ {
				mismatches = appendMismatch(mismatches, keyName(next)+" is missing")
			}
			return mismatches, nil
		}
	}
}

func appendMismatch(mismatches []string, text string) []string {
	if len(mismatches) < maxMismatches {
		return append(mismatches, text)
	}
	return mismatches
}

// compare describes how the stored item differs from the expected value of key i, or returns "".
func (k *Keys) compare(i int, it wire.Item) string {
	if it.Value == nil {
		return "is not a text value"
	}
	var index int
	var version uint32
	if _, err := fmt.Sscanf(*it.Value, "%d %d ", &index, &version); err != nil || index != i ||
		len(*it.Value) != len(k.value) || !strings.HasSuffix(*it.Value, string(k.value[MinValueBytes:])) {
		return "has a value that was never written"
	}
	if version < k.version[i] || version > k.attempted[i] {
		return fmt.Sprintf("is at version %d, but %d was acknowledged", version, k.version[i])
	}
	return ""
}

func readPage(ctx context.Context, address, after string) (page wire.Page, err error) {
	query := url.Values{"prefix": {prefix}, "after": {after}, "limit": {"1000"}}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/v1/kv?"+query.Encode(), nil)
	if err != nil {
		return page, err
	}
	req.Header.Set(wire.HeaderConsistency, wire.Stale)
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return page, err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return page, fmt.Errorf("read the keys of %s: %s", address, res.Status)
	}
	if err := json.NewDecoder(res.Body).Decode(&page); err != nil {
		return page, fmt.Errorf("read the keys of %s: %w", address, err)
	}
	return page, nil
}
