package kv

import (
	"context"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/problem"
)

// RoundTTL rounds d up to whole seconds, so that a key never expires early. It returns a TTL that is out of range
// unchanged, for [Txn.Check] to reject.
func RoundTTL(d time.Duration) time.Duration {
	if d <= 0 || d > MaxTTL {
		return d
	}
	return (d + time.Second - 1).Truncate(time.Second)
}

// ParseTTL parses a number of seconds such as "60", or a duration such as "30m", "7d" or "1d12h", and rounds it up to
// whole seconds. Any error is a [problem.Error].
func ParseTTL(text string) (time.Duration, error) {
	d, ok := parseDuration(text)
	if !ok || d <= 0 || d > MaxTTL {
		return 0, problem.Errorf(problem.BadRequest,
			"invalid TTL %s: use a positive duration such as 30s, 10m or 7d, at most %ds", Quote(text), MaxTTL/time.Second)
	}
	return RoundTTL(d), nil
}

// parseDuration extends [time.ParseDuration] with plain seconds and a leading number of whole days.
func parseDuration(text string) (d time.Duration, ok bool) {
	const day = 24 * time.Hour

	if strings.Trim(text, "0123456789.") == "" {
		text += "s"
	}

	if number, rest, hasDays := strings.Cut(text, "d"); hasDays {
		days, err := strconv.ParseUint(number, 10, 64)
		if err != nil || days > uint64(MaxTTL/day) {
			return 0, false
		}

		d = time.Duration(days) * day
		if rest == "" {
			return d, true
		}
		text = rest
	}

	rest, err := time.ParseDuration(text)
	return d + rest, err == nil && rest >= 0 && rest <= MaxTTL-d
}

// TTLResult describes when a key expires.
type TTLResult struct {
	Header
	Expires   bool          // the key has a deadline or a lease
	Remaining time.Duration // lower bound on the time until expiry
}

// maxTTLAttempts bounds how often [ReadTTL] starts over because the key's lease has ended.
const maxTTLAttempts = 100

// ReadTTL returns a key's remaining TTL, or a not_found error if the key does not exist. Only the primary times leases,
// so for a key with a lease it makes a second request, and starts over if the lease has ended in between.
func ReadTTL(ctx context.Context, s Service, id MapID, key string) (TTLResult, error) {
	for range maxTTLAttempts {
		page, err := s.Range(ctx, &RangeRequest{Map: id, Key: key, WithTTLs: true})
		if err != nil {
			return TTLResult{}, err
		}
		if len(page.Entries) == 0 {
			page.Close()
			return TTLResult{}, NotFound(key)
		}

		lease := page.Entries[0].Lease
		page.Close()
		if lease == 0 {
			return TTLResult{Header: page.Header}, nil
		}
		if lease == DeadlineLease {
			return TTLResult{Header: page.Header, Expires: true, Remaining: page.Details.TTLs[0]}, nil
		}

		res, err := s.Lease(ctx, &LeaseRequest{Map: id, ID: lease})
		if err == nil {
			return TTLResult{Header: res.Header, Expires: true, Remaining: res.Leases[0].Remaining}, nil
		}
		if problem.CodeOf(err) != problem.LeaseNotFound {
			return TTLResult{}, err
		}
	}
	return TTLResult{}, problem.RetryLater(problem.Overloaded, "key %s is replaced too often to read its TTL", Quote(key))
}
