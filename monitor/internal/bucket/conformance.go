package bucket

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"net/http"
	"net/http/httptrace"
	"sync"
	"time"

	"understudy.example/pkg/sys/wake"
)

const (
	// headStart is the minimum delay between the slow write's headers and the fast write.
	headStart = 200 * time.Millisecond
	// lockDelay is the minimum time that the slow write's body then waits for the fast write's response.
	lockDelay = 400 * time.Millisecond
	// writeInterval is the delay between writes once the store has throttled a request. Some stores allow one write per
	// second.
	writeInterval = 1100 * time.Millisecond
	// A test has minCollisions rounds of simultaneous writes, and up to maxCollisions if they fit in collisionBudget. The
	// budget is short because failover is unavailable until a new witness has passed.
	minCollisions, maxCollisions = 3, 10
	collisionBudget              = 500 * time.Millisecond
	// collisionCutoff is the time into a test after which one round is enough, so that a slow store can pass.
	collisionCutoff = 7 * time.Second
	// removeTimeout bounds the deletion of the test object.
	removeTimeout = writeInterval + time.Second
)

const flawTwoWinners = "the store accepted two writes conditional on the same ETag"

var (
	errRejected = errors.New("the store rejected a write with a matching ETag: if this recurs, use another store")
	errStale    = errors.New("the store returned stale data after a write: remove any cache in front of it")
)

// Test uses the object at url to check that the store evaluates write preconditions atomically. A non-empty flaw
// describes a violation, and an error means that the test was inconclusive. Test deletes the object afterwards if
// permissions and ctx allow.
//
// Test uses separate connections, so that the idle connection of Read and Write remains available and acquiring the
// witness needs no handshake.
//
// A successful test also selects the If-Match format for later writes, so a Client can serve only one store at a time.
func (c *Client) Test(ctx context.Context, url string) (flaw string, err error) {
	t := conformanceTest{client: New(c.opts), url: url}
	defer t.client.Close()
	t.client.unquoted.Store(c.unquoted.Load())
	err = t.run(ctx)
	t.remove(ctx)
	if t.flaw != "" {
		return t.flaw + ": use another store", nil
	}
	if err == nil {
		c.unquoted.Store(t.client.unquoted.Load())
	}
	return "", err
}

// conformanceTest is a single run of [Client.Test].
//
// A flaw prevents the monitor from acquiring the witness, so it requires proof: the store acknowledged a write that it
// should have rejected. Every write has unique content, so ETags never repeat. Passing also requires proof: every write
// that should have failed was rejected. Anything else, such as a lost response or another test using the same object,
// is an error.
type conformanceTest struct {
	client *Client
	url    string

	etag        string        // ETag of the last successful write
	flaw        string        // last flaw found; each step is more specific than its predecessors
	isThrottled bool          // the store has throttled a request
	lastWriteAt time.Time     // when the last write, or part of it, was sent
	latency     time.Duration // latency of the last write outside the race
}

// run performs the test. It uses few requests, because a slow store must pass within an admin request's timeout.
func (t *conformanceTest) run(ctx context.Context) error {
	cutoff := time.Now().Add(collisionCutoff)
	before, err := t.read(ctx) // Also verifies that the key is permitted to detect a missing object.
	if err != nil {
		return err
	}
	err = t.withEitherQuoting(func() error {
		if written, err := t.write(ctx, before); !written {
			return cmp.Or(err, errRejected)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := t.expectRejection(ctx, "", "the store ignores If-None-Match"); err != nil {
		return err
	}
	old := t.etag
	if err := t.withEitherQuoting(func() error { return t.raceUntilDecided(ctx) }); err != nil {
		return err
	}
	// A monitor takes its ETags from reads, whereas this test takes them from write responses. The two must agree.
	if current, err := t.read(ctx); t.flaw == "" && current != t.etag {
		return cmp.Or(err, errStale)
	}
	if err := t.expectRejection(ctx, old, "the store ignores If-Match"); err != nil || t.flaw != "" {
		return err
	}
	return t.collideRepeatedly(ctx, cutoff)
}

// withEitherQuoting runs step. If the store rejects the current ETag, it retries once with the other form of If-Match,
// which the rest of the test then verifies.
func (t *conformanceTest) withEitherQuoting(step func() error) error {
	if err := step(); !errors.Is(err, errRejected) {
		return err
	}
	t.client.unquoted.Store(!t.client.unquoted.Load())
	t.dropConnection()
	return step()
}

// expectRejection writes with a false precondition, and records a flaw if the store accepts it twice. Once is not
// proof: a delayed request from the previous test may just have deleted the object, in which case some stores accept
// any precondition.
func (t *conformanceTest) expectRejection(ctx context.Context, etag, flaw string) error {
	for range 2 {
		if written, err := t.write(ctx, etag); !written {
			return err
		}
	}
	t.flaw = flaw
	return nil
}

// read returns the object's ETag, or "" if it does not exist. It retries when throttled.
func (t *conformanceTest) read(ctx context.Context) (etag string, err error) {
	for {
		resp, err := t.client.do(ctx, request{method: http.MethodGet, url: t.url})
		switch {
		case err != nil || resp.isMissing():
			return "", err
		case resp.isSuccess():
			return resp.etag(), nil
		case !resp.isThrottled() || wake.Sleep(ctx, writeInterval) != nil:
			return "", resp.err()
		}
	}
}

// newWrite returns a conditional write with unique content.
func (t *conformanceTest) newWrite(etag string) request {
	return request{method: http.MethodPut, url: t.url, etag: etag, data: []byte(rand.Text())}
}

// pace waits until the next write is due. If ctx is done first, that write reports the error.
func (t *conformanceTest) pace(ctx context.Context) {
	if t.isThrottled {
		_ = wake.Sleep(ctx, time.Until(t.lastWriteAt.Add(writeInterval)))
	}
	t.lastWriteAt = time.Now()
}

// write performs a conditional write, retrying until the store evaluates the precondition.
func (t *conformanceTest) write(ctx context.Context, etag string) (written bool, err error) {
	var throttleErr error
	for {
		t.pace(ctx)
		resp, err := t.client.do(ctx, t.newWrite(etag))
		t.latency = time.Since(t.lastWriteAt)
		if !resp.isSuccess() {
			t.dropConnection()
		}
		switch {
		case err != nil:
			return false, cmp.Or(throttleErr, err)
		case resp.isSuccess():
			t.etag = resp.etag()
			return true, nil
		case resp.isThrottled(), resp.status == http.StatusConflict:
			t.isThrottled, throttleErr = true, resp.err()
		case resp.isRejection():
			return false, nil
		default:
			return false, resp.err()
		}
	}
}

// dropConnection must be called between an unsuccessful write and the next write. MinIO closes the connection after a
// rejection without announcing it in the response. A read would be retried on a new connection, but a write would fail.
func (t *conformanceTest) dropConnection() { t.client.Close() }

// raceUntilDecided repeats the race until the result is conclusive.
func (t *conformanceTest) raceUntilDecided(ctx context.Context) error {
	var throttleErr error
	for {
		slow, fast, err := t.race(ctx)
		if err != nil {
			return cmp.Or(throttleErr, err)
		}
		winner, loser := slow, fast
		if fast.isSuccess() {
			winner, loser = fast, slow
		}
		if winner.isSuccess() {
			t.etag = winner.etag()
		}
		switch {
		case loser.isSuccess():
			t.flaw = flawTwoWinners
			return nil
		case winner.isSuccess() && loser.isRejection():
			return nil
		case t.isThrottled && slow.isSuccess() && fast.status == http.StatusTooManyRequests:
			return nil // The writes were far enough apart, so the store must allow only one at a time.
		case loser.isThrottled(), loser.status == http.StatusConflict:
			t.isThrottled, throttleErr = true, loser.err()
		case winner.isThrottled(), winner.status == http.StatusConflict:
			t.isThrottled, throttleErr = true, winner.err()
		case !loser.isRejection():
			return loser.err()
		case !winner.isRejection():
			return winner.err()
		default:
			return errRejected
		}
		t.dropConnection()
	}
}

// race sends two writes conditional on the current ETag, with the fast write between the slow write's headers and body.
// A store that checks the precondition when the headers arrive, but not again when it commits the body, accepts both.
//
// Each delay starts once the preceding bytes have been sent, so a slow handshake cannot reorder the writes. The body
// waits only briefly for the fast write's response, because a correct store may lock the object when the headers arrive
// and respond to the fast write only after the slow write. The delays scale with the store's write latency.
func (t *conformanceTest) race(ctx context.Context) (slow, fast response, err error) {
	var writes sync.WaitGroup
	ctx, cancel := context.WithCancel(ctx) // The store may respond to the slow write while its body is still blocked.
	defer cancel()

	headerSent := wake.NewNotifier()
	fastSent := wake.NewNotifier()
	fastDone := wake.NewNotifier()
	release := wake.NewNotifier()

	var slowErr, fastErr error
	slowReq := t.newWrite(t.etag)
	slowReq.beforeBody = func() error {
		headerSent.Notify()
		select {
		case <-release:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	t.pace(ctx)
	writes.Go(func() {
		defer headerSent.Notify()
		slow, slowErr = t.client.do(ctx, slowReq)
	})
	<-headerSent
	t.lastWriteAt = time.Now()
	_ = wake.Sleep(ctx, max(headStart, t.latency/2)) // The fast write reports cancellation.

	t.pace(ctx)
	writes.Go(func() {
		defer fastDone.Notify()
		defer fastSent.Notify()
		trace := &httptrace.ClientTrace{WroteRequest: func(httptrace.WroteRequestInfo) { fastSent.Notify() }}
		fast, fastErr = t.client.do(httptrace.WithClientTrace(ctx, trace), t.newWrite(slowReq.etag))
	})
	<-fastSent
	t.lastWriteAt = time.Now()
	select {
	case <-fastDone:
	case <-time.After(max(lockDelay, t.latency)):
	}

	t.pace(ctx)
	release.Notify()
	writes.Wait()
	return slow, fast, cmp.Or(slowErr, fastErr)
}

// collideRepeatedly looks for a store that checks the precondition once it has the body, but commits in a separate step.
// Only writes that arrive between those steps both succeed, so a round can miss the flaw. Only a round with a single
// winner counts. The loser may fail in any way, because a monitor relies only on a success.
func (t *conformanceTest) collideRepeatedly(ctx context.Context, cutoff time.Time) error {
	start := time.Now()
	requiredRounds := func() int {
		switch {
		case time.Now().After(cutoff):
			return 1
		case time.Since(start) > collisionBudget:
			return minCollisions
		}
		return maxCollisions
	}

	var undecidedErr error
	for decided := 0; decided < requiredRounds(); {
		winner, loser, err := t.collide(ctx)
		if err != nil {
			return cmp.Or(undecidedErr, err)
		}
		t.dropConnection()
		if loser.isSuccess() {
			winner, loser = loser, winner
		}

		isRetryable := func(r response) bool { return r.isThrottled() || r.status == http.StatusConflict }
		switch {
		case loser.isSuccess():
			t.flaw = flawTwoWinners
			return nil
		case winner.isSuccess():
			t.etag = winner.etag()
			decided++
		case isRetryable(winner):
			t.isThrottled, undecidedErr = true, winner.err()
		case isRetryable(loser):
			t.isThrottled, undecidedErr = true, loser.err()
		case !winner.isRejection():
			return winner.err()
		case !loser.isRejection():
			return loser.err()
		default:
			return errRejected
		}
	}
	return nil
}

// collide sends two writes conditional on the current ETag. It releases their bodies together once both have sent their
// headers, so that a handshake cannot separate them.
func (t *conformanceTest) collide(ctx context.Context) (first, second response, err error) {
	var writes, headers sync.WaitGroup
	headers.Add(2)
	send := func() (response, error) {
		headerSent := sync.OnceFunc(headers.Done)
		defer headerSent() // A write that fails early must not block the other.

		req := t.newWrite(t.etag)
		req.beforeBody = func() error {
			headerSent()
			headers.Wait()
			return nil
		}
		return t.client.do(ctx, req)
	}

	t.pace(ctx)
	var firstErr, secondErr error
	writes.Go(func() { first, firstErr = send() })
	writes.Go(func() { second, secondErr = send() })
	writes.Wait()
	return first, second, cmp.Or(firstErr, secondErr)
}

// remove deletes the object if the test wrote it. It is best effort, because delete permission is optional.
func (t *conformanceTest) remove(ctx context.Context) {
	if t.etag == "" {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, removeTimeout)
	defer cancel()
	t.pace(ctx)
	_, _ = t.client.do(ctx, request{method: http.MethodDelete, url: t.url})
}
